"""Documents are recognized by their bytes."""

import io
import json
import tarfile

import pytest

from node.features.security.inspection.signatures.documents import is_document
from tests.support.security.disguises import STATEMENT, document_and_archive
from tests.support.security.notation import cose_envelope

DOCUMENTS = {
    "json": STATEMENT,
    "json-with-bom": b'\xef\xbb\xbf\r\n{"spdxVersion": "SPDX-2.3"}\r\n',
    "xml": b'<?xml version="1.0"?>\n<bom xmlns="http://cyclonedx.org/schema/bom/1.5"><components/></bom>\n',
    "tag-value": b"SPDXVersion: SPDX-2.3\n\n## Packages\nPackageComment: <text>two\nlines</text>\nPackageName: a\n",
    "cose": cose_envelope(),
}


@pytest.mark.parametrize("name", DOCUMENTS)
def test_all_of_the_content_must_be_the_document(name: str) -> None:
    assert is_document(DOCUMENTS[name])
    for other in (b"\nrm -r /\n", b"PK\x05\x06", bytes(1024)):
        assert not is_document(DOCUMENTS[name] + other)
        assert not is_document(other + DOCUMENTS[name])


@pytest.mark.parametrize("content", [b"", b"{}", b"[]", b"<a/>", b'{"bomFormat":"","apiVersion":"v1"}', b'{"a":' * 9])
def test_other_content_is_not_a_document(content: bytes) -> None:
    assert not is_document(content)


def test_document_that_is_also_an_archive_is_rejected() -> None:
    content = document_and_archive()
    assert "predicateType" in json.loads(content)
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        assert len(archive.getmembers()) == 1

    assert not is_document(content)
    assert is_document(b" " * 100 + content)
