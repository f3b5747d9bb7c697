"""Sphinx's settings. The source directory is the root of the repository."""

from ddb.util.version import __version__

project = "ddb"
extensions = ["myst_parser", "docsite.api", "docsite.navigation", "docsite.pages", "docsite.sources", "docsite.search"]

root_doc = "README"
source_suffix = {".md": "markdown", ".html": "markdown"}  # pages.py handles the introduction, which is HTML
include_patterns = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "bench/README.md", "docs/**"]
exclude_patterns = [".*", "build"]

# Read the Markdown as GitHub does.
myst_disable_syntax = ["myst_block_break", "myst_line_comment", "myst_role", "myst_target"]
myst_all_links_external = True  # sources.py resolves them
smartquotes = False
highlight_language = "none"
suppress_warnings = ["misc.highlighting_failure"]  # examples may be abridged with "…"

# The Python reference. Most classes inherit public members from internal base classes.
autodoc_default_options = {
    "inherited-members": "object, int, dict, BaseException, Mapping",  # list all members, except from these bases
    "special-members": "__getitem__, __setitem__, __delitem__, __contains__, __iter__, __next__, __len__",
}
autodoc_member_order = "groupwise"
default_role = "py:obj"
python_display_short_literal_types = True
python_maximum_signature_line_length = 100
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"ddb {__version__}"
templates_path = ["templates"]
html_static_path = ["static"]
html_css_files = ["site.css"]
html_js_files = ["copy.js", "sidebar.js"]
html_copy_source = False
html_show_copyright = False
html_use_index = False
