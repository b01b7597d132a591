"""The tools sign as the identity that is configured, or not at all, and encrypt as they are told.

Every source of credentials is a mock on loopback, and botocore reads the same settings.
"""

import json
import re
from collections import Counter

import botocore.session
import pytest
from botocore.exceptions import BotoCoreError
from object_store import KEY, Server, error
from test_object_storage import FAST, STEPS, fill_randomly, node, remote, store  # noqa: F401
from transfer import assert_equal, cli, execute, text_of

# ruff: noqa: F811

LATER = "2999-01-01T00:00:00Z"
KEYS = "aws_access_key_id = {0}\naws_secret_access_key = secret\n"
FILES = {
    ".aws/credentials": f"[static]\n{KEYS.format('static')}[partial]\naws_access_key_id = a\n",
    ".aws/config": "[profile process]\ncredential_process = cat process.json\n"
    "[profile failing]\ncredential_process = false\n"
    "[profile plain]\noutput = json\n"
    "[profile role]\nregion = eu-west-1\nrole_arn = arn:aws:iam::123456789012:role/backup\n"
    "source_profile = absent\n",
    "process.json": json.dumps({"Version": 1, "AccessKeyId": "process", "SecretAccessKey": "secret"}),
    "default": f"[default]\n{KEYS.format('default')}",
}
ID, SECRET, PROFILE = "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE"
FILE, CONTAINER = "AWS_SHARED_CREDENTIALS_FILE", "AWS_CONTAINER_CREDENTIALS_FULL_URI"
# The variables, and the access key that they select. A container's path lists its first statuses.
IDENTITIES = [
    ({}, "machine"),
    ({ID: "variable", SECRET: "secret", PROFILE: "static", CONTAINER: "/200"}, "variable"),
    ({ID: "", SECRET: "", CONTAINER: "/200"}, "container"),
    ({SECRET: "secret"}, "machine"),
    ({FILE: "default", CONTAINER: "/200"}, "default"),
    ({PROFILE: "static", CONTAINER: "/200"}, "static"),
    ({PROFILE: "process", CONTAINER: "/200"}, "process"),
    ({PROFILE: "plain"}, "machine"),
    ({PROFILE: "plain", CONTAINER: "/200"}, "container"),
    ({CONTAINER: "/503/200"}, "container"),
    ({CONTAINER: "/429/429/200"}, "container"),
]
# The variables, and a part of the error.
FAILURES = [
    ({ID: "variable"}, SECRET),
    ({PROFILE: "statik"}, '"statik"'),
    ({PROFILE: "statik", CONTAINER: "/200"}, '"statik"'),
    ({PROFILE: "partial"}, '"partial"'),
    ({PROFILE: "failing"}, "credential process"),
    ({PROFILE: "role"}, "absent"),
    ({CONTAINER: "/403"}, "403"),
    ({CONTAINER: "/503"}, "503"),
    ({"AWS_WEB_IDENTITY_TOKEN_FILE": "default"}, "AWS_ROLE_ARN"),
    ({FILE: "missing"}, "missing"),
    ({"AWS_CONFIG_FILE": "missing"}, "missing"),
]


class Sources:
    """An instance's metadata service, a container's endpoint, and a store without objects."""

    def __init__(self, owner, monkeypatch):
        self.monkeypatch, self.requests, self.signers = monkeypatch, Counter(), set()
        self.url = Server(owner, self.answer).url
        for name, text in FILES.items():
            (path := owner.root / name).parent.mkdir(exist_ok=True)
            path.write_text(text)
        for name in (ID, SECRET, "AWS_EC2_METADATA_DISABLED"):
            monkeypatch.delenv(name)
        for name in ("AWS_ENDPOINT_URL", "AWS_EC2_METADATA_SERVICE_ENDPOINT"):
            monkeypatch.setenv(name, self.url)

    def answer(self, request):
        def credentials(key):
            fields = {"AccessKeyId": key, "SecretAccessKey": "secret", "Token": "token"}
            return json.dumps(fields | {"Code": "Success", "Expiration": LATER}).encode()

        source, *rest = request.path.split("/")[1:]
        self.requests[source] += 1
        if source == "latest":
            return 200, {}, credentials("machine") if rest[-1] == "role" else b"role"
        if source == "container":
            return int(rest[: self.requests[source]][-1]), {}, credentials("container")
        self.signers.add(re.search("Credential=([^/]*)/", request.headers["authorization"])[1])
        return error(404, "NoSuchBucket")

    def inspect(self, variables):
        for name, value in variables.items():
            prefix = f"{self.url}/container" if name == CONTAINER else ""
            self.monkeypatch.setenv(name, prefix + value)
        return text_of(execute("raftkvd", "snapshot", "inspect", "s3://bucket/a", code=1))

    def key_of_botocore(self):
        self.requests.clear()
        return botocore.session.Session().get_credentials().access_key


@pytest.fixture
def sources(remote, monkeypatch):
    return Sources(remote.owner, monkeypatch)


ONE_STORE = pytest.mark.parametrize("store", ["rclone"], indirect=True)


@ONE_STORE
@pytest.mark.parametrize(("variables", "key"), IDENTITIES, ids=str)
def test_first_configured_source_signs(sources, variables, key):
    assert "NoSuchBucket" in sources.inspect(variables)
    assert sources.signers == {key} and bool(sources.requests["latest"]) == (key == "machine")
    assert sources.key_of_botocore() == key


@ONE_STORE
@pytest.mark.parametrize(("variables", "cause"), FAILURES, ids=str)
def test_failing_source_is_named_and_nothing_is_signed(sources, variables, cause):
    assert cause in sources.inspect(variables)
    assert not sources.signers and not sources.requests["latest"]
    if cause == "missing":
        # botocore ignores a file that it cannot read, and so takes the machine's role.
        assert sources.key_of_botocore() == "machine"
    else:
        with pytest.raises(BotoCoreError):
            sources.key_of_botocore()


@ONE_STORE
def test_running_backup_keeps_its_source_when_that_fails(remote, node, monkeypatch):
    sources = Sources(remote.owner, monkeypatch)
    monkeypatch.setenv("AWS_ENDPOINT_URL", remote.proxy.url)
    keys = f"[default]\naws_access_key_id = {KEY}\naws_secret_access_key = test-secret\n"
    (file := remote.owner.root / ".aws/credentials").write_text(keys)
    remote.start(node, *FAST)
    file.unlink()
    remote.proxy.filter = lambda it: error(400, "ExpiredToken")
    node.call("SET", "key", 1)
    remote.tool.expect('the profile "default"')
    file.write_text(keys)
    remote.proxy.filter = remote.proxy.forward
    remote.stop(node)
    assert not sources.requests


ALGORITHM, KMS_KEY = "x-amz-server-side-encryption", "x-amz-server-side-encryption-aws-kms-key-id"
ARN = "arn:aws:kms:eu-west-1:123456789012:key/1234abcd"


@ONE_STORE
@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (["--sse", "AES256"], ["AES256", None]),
        (["--sse=aws:kms"], ["aws:kms", None]),
        (["--sse", "aws:kms:dsse", "--sse-kms-key-id", ARN], ["aws:kms:dsse", ARN]),
        ([f"--sse-kms-key-id={ARN}"], ["aws:kms", ARN]),
    ],
)
def test_bucket_that_demands_encryption(remote, node, flags, expected):
    def policy(request):
        """S3 takes the headers with a new object, and refuses them on any other request."""
        found = [request.headers[ALGORITHM], request.headers[KMS_KEY]]
        if request.command == "PUT" and "uploadId" not in request.path or STEPS["start"](request):
            if found != expected:
                return error(403, "AccessDenied")
            assert ALGORITHM in request.headers["authorization"]
        elif any(found):
            return error(400, "InvalidArgument")
        return remote.proxy.forward(request)

    remote.proxy.filter, single = policy, f"{remote.path}/single.rkv"
    assert "--sse" in cli(node, "snapshot", "save", single, code=1)
    remote.start(node, *FAST, *flags)
    fill_randomly(node, 9)
    remote.stop(node)
    cli(node, "snapshot", "save", single, *flags)
    assert any("partNumber=2" in path for _, path, _, _ in remote.proxy.requests)
    for source in (remote.path, single):
        assert_equal(node, remote.restore(source=source))


@ONE_STORE
@pytest.mark.parametrize("command", [["backup"], ["snapshot", "save"]])
def test_encryption_that_cannot_apply_is_refused(remote, node, command):
    for destination, *flags in [
        ["local", "--sse", "AES256"],
        ["local", "--sse-kms-key-id", ARN],
        [remote.path, "--sse", "aes"],
        [remote.path, "--sse"],
        [remote.path, "--sse-kms-key-id="],
        [remote.path, "--sse", "AES256", "--sse-kms-key-id", ARN],
    ]:
        assert "--sse" in cli(node, *command, destination, *flags, code=2)
    assert not remote.proxy.requests and not (remote.owner.root / "local").exists()
