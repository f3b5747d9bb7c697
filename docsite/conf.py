"""Sphinx's settings. The source directory is the root of the repository."""

from ddb.util.version import __version__

project = "ddb"
extensions = ["myst_parser", "docsite.navigation", "docsite.pages", "docsite.sources", "docsite.search"]

root_doc = "README"
source_suffix = {".md": "markdown", ".html": "markdown"}  # pages.py handles the introduction, which is HTML
include_patterns = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "bench/README.md", "tests/README.md", "docs/**"]
exclude_patterns = [".*", "build"]

# Read the Markdown as GitHub does.
myst_disable_syntax = ["myst_block_break", "myst_line_comment", "myst_role", "myst_target"]
myst_all_links_external = True  # sources.py resolves them
smartquotes = False
highlight_language = "none"
suppress_warnings = ["misc.highlighting_failure"]  # examples may be abridged with "…"

html_theme = "furo"
html_title = f"ddb {__version__}"
templates_path = ["templates"]
html_static_path = ["static"]
html_css_files = ["site.css"]
html_js_files = ["copy.js", "sidebar.js"]
html_copy_source = False
html_show_copyright = False
html_use_index = False
