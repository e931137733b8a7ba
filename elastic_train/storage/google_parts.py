"""Uploads in parts to Google's store, with the method names and answers of botocore.

gcsfs knows only the JSON API, whose uploads take their pieces in order, over one connection. The XML API has S3's
multipart uploads, and takes the same credentials. Composing objects would leave parts that soft delete bills for a
week.
"""

from __future__ import annotations

import os
from typing import Any
from urllib.parse import quote
from xml.etree import ElementTree

_LIST_PARAMETERS = {"Prefix": "prefix", "KeyMarker": "key-marker", "UploadIdMarker": "upload-id-marker"}


def has_xml_api() -> bool:
    """Emulators lack it, and gcsfs would repeat each request that they refuse for half a minute."""
    return os.environ.get("STORAGE_EMULATOR_HOST", "default") in ("", "default")


def call_google(client: Any, key: str, method: str, arguments: dict[str, Any], timeout_s: float) -> dict[str, Any]:
    """Make one request about an object or a bucket, through gcsfs's ``client``."""
    url, upload_id = f"{client.base.removesuffix('storage/v1/')}{quote(key)}", arguments.get("UploadId")

    def request(verb: str, query: str = "", **options: Any) -> Any:
        return client.call(verb, url + query, uploadId=upload_id, timeout=timeout_s, **options)

    match method:
        case "put_object":
            client.pipe_file(key, arguments["Body"], timeout=timeout_s)
        case "create_multipart_upload":
            _, answer = request("POST", "?uploads", headers={"Content-Type": "application/octet-stream"})
            return {"UploadId": _fields(ElementTree.fromstring(answer))["UploadId"]}
        case "upload_part":
            headers, _ = request("PUT", partNumber=arguments["PartNumber"], data=arguments["Body"])
            return {"ETag": headers["ETag"]}
        case "complete_multipart_upload":
            parts = _part_list(arguments["MultipartUpload"]["Parts"])
            request("POST", headers={"Content-Type": "application/xml"}, data=parts)
        case "abort_multipart_upload":
            request("DELETE")
        case "list_multipart_uploads":
            _, answer = request("GET", "?uploads", **{_LIST_PARAMETERS[name]: arguments[name] for name in arguments})
            page = ElementTree.fromstring(answer)
            uploads = list(map(_fields, page.iterfind("{*}Upload")))
            return _fields(page) | {"Uploads": uploads, "IsTruncated": page.findtext("{*}IsTruncated") == "true"}
        case _:
            raise AssertionError(method)
    return {}


def _fields(element: ElementTree.Element) -> dict[str, Any]:
    return {child.tag.rpartition("}")[2]: child.text or "" for child in element}


def _part_list(parts: list[dict[str, Any]]) -> bytes:
    root = ElementTree.Element("CompleteMultipartUpload")
    for part in parts:
        element = ElementTree.SubElement(root, "Part")
        for name, value in part.items():
            ElementTree.SubElement(element, name).text = str(value)
    return bytes(ElementTree.tostring(root))
