"""How ddb is installed. It needs nothing but Python: from a checkout, bin/ddb runs without any of this."""

import re
from pathlib import Path

from setuptools import find_packages, setup

HERE = Path(__file__).parent
VERSION = re.search(r'^__version__ = "([^"]+)"$', (HERE / "ddb/util/version.py").read_text(), re.MULTILINE)[1]

setup(
    name="ddb",
    version=VERSION,
    description="A replicated key/value database in pure standard-library Python",
    long_description=(HERE / "README.md").read_text(encoding="utf-8"),
    long_description_content_type="text/markdown",
    author="the ddb authors",
    license="MIT",
    keywords=["raft", "consensus", "key-value", "database", "distributed", "lock", "queue", "leader-election"],
    classifiers=[
        "Intended Audience :: Developers",
        "Intended Audience :: Education",
        "Intended Audience :: System Administrators",
        "Operating System :: POSIX :: Linux",
        "Programming Language :: Python :: 3 :: Only",
        "Programming Language :: Python :: 3.15",
        "Topic :: Database :: Database Engines/Servers",
        "Topic :: System :: Distributed Computing",
        "Typing :: Typed",
    ],
    python_requires=">=3.15",
    packages=find_packages(include=["ddb", "ddb.*"]),
    package_data={"ddb": ["py.typed"], "ddb.web": ["*.html", "*.css", "*.js"]},
    install_requires=[],
    entry_points={
        "console_scripts": [
            "ddb = ddb.__main__:main",
            "ddb-node = ddb.node:main",
            "ddb-registry = ddb.registry:main",
        ]
    },
    zip_safe=False,
)
