"""Puts the captions and their recordings into one page."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict
from pathlib import Path

from course.intro.captions import Caption
from course.intro.scene import Scene
from course.player.game import TRAVEL_S
from course.player.sources import Source
from course.recording.document import PAGE, bundle
from course.recording.events import Json

OWN = Path(__file__).with_name("page")
STYLES = (PAGE / "page.css", OWN / "intro.css")
SCRIPTS = (
    *(PAGE / f"{name}.js" for name in ("dom", "run", "stage", "logs", "diagram")),
    OWN / "picture.js",
    OWN / "intro.js",
)
CAPTION_FIELDS = ("text", "scene", "question", "choices", "answer", "recaps")


def build(chapters: Mapping[str, Sequence[Caption]], sources: Mapping[str, Source]) -> str:
    """Record the story, and return its page. Raises FalseCaption."""
    captions: list[Json] = []
    parts: list[str] = []
    with ExitStack() as stack:
        scenes = {key: Scene(stack.enter_context(closing(source))) for key, source in sources.items()}
        for chapter in chapters:
            for caption in chapters[chapter]:
                parts += caption.adds.split()
                words = {field: getattr(caption, field) for field in CAPTION_FIELDS}
                picture = {"shows": parts + caption.shows.split(), "focus": caption.focus.split()}
                captions.append({"chapter": chapter} | words | picture | scenes[caption.scene].play(caption))
    runs = {key: {"events": scene.events, "moves": list(map(asdict, scene.moves))} for key, scene in scenes.items()}
    return bundle(OWN / "intro.html", STYLES, SCRIPTS, {"captions": captions, "scenes": runs, "travel_s": TRAVEL_S})
