"""Builds docs/course/intro.html, "Raft in five minutes". Run `python3 -m course.intro` after any change to it.

Each caption lists the facts that its text claims. The course's programs run until those facts hold, and the page
replays that part of the run. If they never hold, the build fails.

    captions.py   a caption, and the kinds of facts that it can claim
    story.py      all captions, in order
    scene.py      runs a program from caption to caption
    build.py      puts the captions and their recordings into one page
    __main__.py   the command
    page/         the captions' page, which draws the cluster with the scripts of course/recording/page
"""
