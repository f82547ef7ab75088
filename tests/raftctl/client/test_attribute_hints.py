"""Unknown client attributes."""

import pytest

from raftctl import Client
from tests.raftctl.harness.cluster import ThreadedCluster


def test_misspelt_attribute_suggests_closest_name(cluster: ThreadedCluster) -> None:
    with Client(cluster.endpoints) as client:
        for typo, name in (("upload_file", "upload_files"), ("stauts", "status"), ("blob", "blobs")):
            with pytest.raises(AttributeError, match=f"try: {name}"):
                getattr(client, typo)
