"""A local cluster's errors name options as the caller writes them."""

import pytest

from ddb.errors import DdbError
from ddb.testing import Cluster


@pytest.mark.parametrize(("directory", "nodes"), [("n2/file", 1), (".", 1), (".", 2)], ids=["file", "few", "unsecured"])
def test_errors_for_python_callers_name_the_keyword(tmp_path, directory, nodes):
    (tmp_path / "registry").mkdir()
    (tmp_path / "n2").mkdir()
    (tmp_path / "n2/file").touch()
    with pytest.raises(DdbError, match=r" `data_dir`\.$"):
        Cluster(nodes, secure=True, data_dir=tmp_path / directory)
