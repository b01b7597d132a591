"""The tools sign as the identity that is configured, or not at all, and encrypt as they are told.

Every source of credentials is a mock on loopback, and botocore reads the same settings.
"""

import json
import re
from collections import Counter
from urllib.parse import urlsplit

import botocore.session
import pytest
from botocore.exceptions import BotoCoreError
from object_store import KEY, Server, error
from test_bucket_faults import Tunnel
from test_object_storage import FAST, STEPS, fill_randomly, node, remote, store  # noqa: F401
from transfer import assert_equal, cli, execute, text_of

# ruff: noqa: F811

LATER = "2999-01-01T00:00:00Z"
KEYS = "aws_access_key_id = {0}\naws_secret_access_key = secret\n"
ROLE = "role_arn = arn:aws:iam::123456789012:role/backup\n"
FILES = {
    ".aws/credentials": f"[static]\n{KEYS.format('static')}[partial]\naws_access_key_id = a\n",
    ".aws/config": "[profile process]\ncredential_process = cat process.json\n"
    "[profile failing]\ncredential_process = false\n"
    "[profile plain]\noutput = json\n"
    "[profile role]\nregion = eu-west-1\nrole_arn = arn:aws:iam::123456789012:role/backup\n"
    "source_profile = absent\n"
    "[profile quoted]\ncredential_process = sh -c 'cat \"process.json\"'\n"
    f"[profile capitals]\n{KEYS.upper().format('capitals')}"
    "[profile login]\nlogin_session = arn:aws:iam::123456789012:user/backup\n"
    f"[profile of-keys]\n{ROLE}source_profile = static\n"
    f"[profile of-process]\n{ROLE}source_profile = process\n"
    f"[profile of-role]\n{ROLE}source_profile = of-keys\n"
    f"[profile of-itself]\n{ROLE}source_profile = of-itself\n{KEYS.format('own')}"
    f"[profile of-machine]\n{ROLE}credential_source = Ec2InstanceMetadata\n"
    f"[profile of-container]\n{ROLE}credential_source = EcsContainer\n"
    f"[profile of-token]\n{ROLE}web_identity_token_file = process.json\n"
    f"[profile cycle]\n{ROLE}source_profile = cycle\n"
    f"[profile mfa]\n{ROLE}source_profile = static\nmfa_serial = device-123456\n",
    "commented": f"[default] # The backups' user.\n{KEYS.format('commented')}",
    "indented": "[profile  'default']\n  aws_access_key_id: indented\n  aws_secret_access_key = s",
    "prefixed": f"[profile default]\n{KEYS.format('prefixed')}",
    "marked": f"\ufeff[default]\r\n{KEYS.format('marked')}",
    "misindented": "[default]\nregion = eu-west-1\n  aws_access_key_id = a\n",
    "unrelated": f"[profile o'neil]\nnote = two\n  lines\n[default]\n{KEYS.format('unrelated')}",
    "empty": f"[default]\n{KEYS.format('')}[profile process]\ncredential_process =\n",
    "only-secret": "[default]\naws_secret_access_key = secret\n",
    "inherited": f"[DEFAULT]\n{KEYS.format('inherited')}[default]\n",
    "boto": f"[Credentials]\n{KEYS.format('boto')}",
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
    ({PROFILE: "quoted"}, "process"),
    ({PROFILE: "capitals"}, "capitals"),
    *(({"AWS_CONFIG_FILE": name}, name) for name in ("prefixed", "commented", "indented")),
    ({"AWS_DEFAULT_PROFILE": "static"}, "static"),
    ({"AWS_CONFIG_FILE": "unrelated"}, "unrelated"),
    ({PROFILE: "of-keys"}, "assumed_role_of_static"),
    ({PROFILE: "of-process"}, "assumed_role_of_process"),
    ({PROFILE: "of-role"}, "assumed_role_of_assumed_role_of_static"),
    ({PROFILE: "of-itself"}, "assumed_role_of_own"),
    ({PROFILE: "of-machine"}, "assumed_role_of_machine"),
    ({PROFILE: "of-container", CONTAINER: "/200"}, "assumed_role_of_container"),
    ({PROFILE: "of-token"}, "assumed_role_of_token"),
]
# The variables, and a part of the error.
FAILURES = [
    ({ID: "variable"}, SECRET),
    ({PROFILE: "statik"}, '"statik"'),
    ({PROFILE: "statik", CONTAINER: "/200"}, '"statik"'),
    ({PROFILE: "partial"}, '"partial"'),
    ({PROFILE: "failing"}, "credential process"),
    ({PROFILE: "role"}, "absent"),
    ({PROFILE: "cycle"}, '"cycle"'),
    ({PROFILE: "statik", ID: "variable", SECRET: "secret"}, '"statik"'),
    ({CONTAINER: "/403"}, "403"),
    ({CONTAINER: "/503"}, "503"),
    ({"AWS_WEB_IDENTITY_TOKEN_FILE": "default"}, "AWS_ROLE_ARN"),
    ({FILE: "./missing"}, "missing"),
    ({"AWS_CONFIG_FILE": "./missing"}, "missing"),
    ({"AWS_CONFIG_FILE": "only-secret"}, "incomplete"),
]


class Sources:
    """An instance's metadata service, a container's endpoint, and a store without objects."""

    def __init__(self, owner, monkeypatch):
        self.monkeypatch, self.requests, self.signers = monkeypatch, Counter(), set()
        self.url, self.expiration = Server(owner, self.answer).url, LATER
        for name, text in FILES.items():
            (path := owner.root / name).parent.mkdir(exist_ok=True)
            path.write_text(text)
        for name in (ID, SECRET, "AWS_EC2_METADATA_DISABLED"):
            monkeypatch.delenv(name)
        for name in ("AWS_ENDPOINT_URL", "AWS_EC2_METADATA_SERVICE_ENDPOINT"):
            monkeypatch.setenv(name, self.url)
        monkeypatch.setenv("AWS_DEFAULT_REGION", "eu-west-1")

    def answer(self, request):
        def credentials(key):
            fields = {"AccessKeyId": key, "SecretAccessKey": "secret", "Token": "token"}
            return json.dumps(fields | {"Code": "Success", "Expiration": self.expiration}).encode()

        signer = re.search("Credential=([^/]*)/", request.headers.get("authorization", ""))
        if action := re.search("Action=(\\w+)", request.path + request.body.decode()):
            key = f"<AccessKeyId>assumed_role_of_{signer[1] if signer else 'token'}</AccessKeyId>"
            key += f"<SecretAccessKey>s</SecretAccessKey><Expiration>{LATER}</Expiration>"
            key += "<SessionToken>token</SessionToken>"
            result = f"<{action[1]}Result><Credentials>{key}</Credentials></{action[1]}Result>"
            return 200, {}, f"<{action[1]}Response>{result}</{action[1]}Response>".encode()
        source, *rest = request.path.split("/")[1:]
        self.requests[source] += 1
        if source == "latest":
            return 200, {}, credentials("machine") if rest[-1] == "role" else b"role"
        if source == "container":
            return int(rest[: self.requests[source]][-1]), {}, credentials("container")
        self.signers.add(signer[1])
        return error(404, "NoSuchBucket")

    def inspect(self, variables, code=1):
        for name, value in variables.items():
            prefix = f"{self.url}/container" if name == CONTAINER else ""
            self.monkeypatch.setenv(name, prefix + value)
        return text_of(execute("raftkvd", "snapshot", "inspect", "s3://bucket/a", code=code))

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
    assert sources.signers == {key} and bool(sources.requests["latest"]) == ("machine" in key)
    assert sources.key_of_botocore() == key


@ONE_STORE
def test_profile_wins_over_the_default_profile_as_in_the_aws_cli(sources):
    sources.inspect({"AWS_DEFAULT_PROFILE": "static", PROFILE: "process"})
    assert sources.signers == {"process"}


@ONE_STORE
@pytest.mark.parametrize("profile", ["default", "process"])
def test_empty_credentials_never_become_the_machines(sources, profile):
    assert "is empty" in sources.inspect({"AWS_CONFIG_FILE": "empty", PROFILE: profile})
    assert not sources.signers and not sources.requests["latest"]


@ONE_STORE
@pytest.mark.parametrize(
    ("name", "others"),
    [
        (FILE, {}),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", {"AWS_ROLE_ARN": "arn:aws:iam::123456789012:role/backup"}),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", {CONTAINER: "/200"}),
    ],
)
def test_secret_in_the_place_of_a_file_name_is_not_printed(sources, name, others):
    message = sources.inspect(others | {name: "MarkerSecret0123"})
    assert name in message and "MarkerSecret" not in message


@ONE_STORE
def test_instance_credentials_are_used_after_their_date(sources):
    sources.expiration = "2020-01-01T00:00:00Z"
    assert "NoSuchBucket" in sources.inspect({})
    assert sources.signers == {"machine"} == {sources.key_of_botocore()}


@ONE_STORE
@pytest.mark.parametrize(("variables", "cause"), FAILURES, ids=str)
def test_failing_source_is_named_and_nothing_is_signed(sources, variables, cause):
    assert cause in sources.inspect(variables)
    assert not sources.signers and not sources.requests["latest"]
    if cause in ("missing", "incomplete"):
        # botocore ignores a file that it cannot read, or a secret without its ID, and so takes the machine's role.
        assert sources.key_of_botocore() == "machine"
    else:
        with pytest.raises(BotoCoreError):
            sources.key_of_botocore()


@ONE_STORE
@pytest.mark.parametrize(
    ("variables", "cause"),
    [
        ({PROFILE: "login"}, "credential_process = aws configure export-credentials"),
        ({PROFILE: "mfa"}, "mfa_serial"),
        ({FILE: "misindented"}, "line 3"),
        ({FILE: "inherited"}, "[DEFAULT]"),
        ({"BOTO_CONFIG": "boto"}, "keys in boto"),
    ],
    ids=str,
)
def test_unsupported_setting_is_named_and_nothing_is_signed(sources, variables, cause):
    assert cause in sources.inspect(variables, code=2 if FILE in variables else 1)
    assert not sources.signers and not sources.requests


@ONE_STORE
def test_file_with_a_byte_order_mark_is_read(sources):
    sources.inspect({FILE: "marked"})
    assert sources.signers == {"marked"}


@ONE_STORE
@pytest.mark.parametrize(("variables", "key"), [({}, "machine"), ({CONTAINER: "/200"}, "container")])
def test_credentials_of_the_machine_do_not_pass_a_proxy(sources, remote, variables, key):
    tunnel = Tunnel(remote)
    sources.inspect(variables | {"HTTP_PROXY": tunnel.url, "AWS_ENDPOINT_URL": "http://store.test"})
    assert set(tunnel.hosts) == {"store.test:80"}
    assert f"Credential={key}/" in remote.proxy.requests[-1][3]["authorization"]


@ONE_STORE
def test_token_of_a_container_goes_to_no_other_host(sources, remote, monkeypatch):
    tunnel = Tunnel(remote)
    monkeypatch.setenv(CONTAINER, "http://agent.test/credentials")
    assert CONTAINER in sources.inspect({"HTTP_PROXY": tunnel.url})
    assert not tunnel.hosts


SERVICES = "services = own\n[services own]\ns3 =\n  endpoint_url = https://store.test\n"
REGIONS = "eu-west-1 cn-north-1 eusc-de-east-1 us-iso-east-1 us-isob-east-1 eu-isoe-west-1"


@ONE_STORE
@pytest.mark.parametrize(
    ("config", "refusal"),
    [
        *((f"region = {it}\n", None) for it in REGIONS.split()),
        ("region = eu-west-1\ns3 =\n  addressing_style = path\n", None),
        ("endpoint_url = https://other.test\n" + SERVICES, None),
        ("region = eu-west-1\nignore_configured_endpoint_urls = true\n" + SERVICES, None),
        ("services = absent\n", "[services absent]"),
        ("use_fips_endpoint = true\n", "use_fips_endpoint"),
        ("use_dualstack_endpoint = True\n", "use_dualstack_endpoint"),
        ("s3 =\n  use_accelerate_endpoint = true\n", "use_accelerate_endpoint"),
    ],
)
def test_request_goes_to_the_host_of_botocore_or_nowhere(remote, monkeypatch, config, refusal):
    """The tunnel leads every host to the test's own store."""
    tunnel = Tunnel(remote)
    (remote.owner.root / "config").write_text("[default]\n" + config)
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    monkeypatch.setenv("AWS_CONFIG_FILE", "config")
    monkeypatch.setenv("HTTPS_PROXY", tunnel.url)
    code = 2 if refusal else 1
    output = text_of(execute("raftkvd", "snapshot", "inspect", "s3://bucket/a", code=code))
    if refusal:
        assert refusal in output and not tunnel.hosts
        return
    client = botocore.session.Session().create_client("s3")
    hosts = set()

    def answer(request, **_):
        hosts.add(f"{urlsplit(request.url).hostname}:443")
        raise InterruptedError

    client.meta.events.register("request-created", answer)
    with pytest.raises(InterruptedError):
        client.head_object(Bucket="bucket", Key="a")
    assert set(tunnel.hosts) == hosts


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
