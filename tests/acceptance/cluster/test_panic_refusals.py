"""Which commands a node refuses after panics, when the arguments keep changing."""

import itertools

import pytest
import requests
from client_proxy import Proxy
from harness import TIMEOUT_S, ReplyError, wait_for
from panicking import arm, panic_records, restart_after_panic, restart_armed, supervised
from verdicts import follow, problem

QUEUE = "panic:run:mail:due"
HEALTHY_QUEUE = "reports:due"
POLL = "return redis.call('zrangebyscore', KEYS[1], 0, ARGV[1])"
INCREMENT = ("EVAL", "return redis.call('incr', KEYS[1])", 1, "orders:count")
LIBRARY = f"""#!lua name=jobs
redis.register_function('poll', function(KEYS, ARGV) {POLL} end)
redis.register_function('size', function(KEYS) return redis.call('zcard', KEYS[1]) end)
"""
clock_ms = itertools.count(1_798_700_000_000, 1000)


def poll(key=QUEUE):
    return "ZRANGEBYSCORE", key, 0, next(clock_ms)


def poll_by_script(key=QUEUE, script=("EVAL", POLL)):
    return *script, 1, key, next(clock_ms)


@pytest.fixture
def faulty(node):
    return restart_armed(node)


def crash(node, *commands):
    for command in commands:
        with pytest.raises(ConnectionError):
            node.call(*command)
        restart_after_panic(node)


def assert_refused(node, *commands):
    for command in commands:
        with pytest.raises(ReplyError, match="^PANICKED"):
            node.call(*command)


@pytest.mark.parametrize(
    ("method", "key"), [("GET", "panic:run:cart"), ("PUT", "panic:route:cart")]
)
def test_http_does_not_invite_a_retry(faulty, method, key):
    def send():
        body = {"value": "3 items"} if method == "PUT" else None
        return requests.request(method, f"{faulty.url}/kv/{key}", json=body, timeout=TIMEOUT_S)

    with pytest.raises(requests.ConnectionError):
        send()
    restart_after_panic(faulty)
    response = send()
    assert (response.status_code, response.json()["error"]["code"]) == (422, "panicked")
    assert "Retry-After" not in response.headers


def test_two_panics_refuse_the_command_on_that_key_until_a_retry(faulty):
    crash(faulty, poll(), poll())
    assert_refused(faulty, poll())
    assert faulty.pipeline(("MULTI",), poll(), ("EXEC",))[-1].code == "EXECABORT"
    assert faulty.call(*poll(HEALTHY_QUEUE)) == []
    assert QUEUE not in panic_records(faulty)
    restart_armed(faulty)
    assert_refused(faulty, poll())
    follow(problem([faulty], "command_panicked"), "RAFT RETRY")
    crash(faulty, poll())


def test_panics_on_three_keys_refuse_the_whole_command(faulty):
    crash(faulty, poll("panic:run:mail:due"), poll("panic:run:billing:due"))
    assert faulty.call(*poll(HEALTHY_QUEUE)) == []
    crash(faulty, poll("panic:run:exports:due"))
    assert_refused(faulty, poll("panic:run:webhooks:due"), poll(HEALTHY_QUEUE))
    assert faulty.call("ZADD", HEALTHY_QUEUE, 1, "job:17") == 1
    faulty.call("RAFT", "RETRY")
    assert faulty.call(*poll(HEALTHY_QUEUE)) == [b"job:17"]


def test_two_panics_refuse_the_script_by_text_and_by_hash(faulty):
    digest = faulty.call("SCRIPT", "LOAD", POLL)
    crash(faulty, poll_by_script(), poll_by_script(script=("EVALSHA", digest)))
    forms = [("EVAL", POLL), ("EVALSHA", digest), ("EVALSHA", digest.upper())]
    for form, key in itertools.product(forms, (QUEUE, HEALTHY_QUEUE)):
        assert_refused(faulty, poll_by_script(key, form))
    assert faulty.call(*INCREMENT) == 1
    assert faulty.call(*poll(HEALTHY_QUEUE)) == []
    faulty.call("RAFT", "RETRY")
    assert faulty.call(*poll_by_script(HEALTHY_QUEUE)) == []


def test_two_panics_refuse_the_function_and_not_its_library(faulty):
    faulty.call("FUNCTION", "LOAD", LIBRARY)
    first, second, third = (poll_by_script(script=("FCALL", "poll")) for _ in range(3))
    crash(faulty, first, second)
    assert_refused(faulty, third)
    assert faulty.call("FCALL", "size", 1, HEALTHY_QUEUE) == 0


def generated_script(key=QUEUE):
    """Some applications put the arguments into the script's text."""
    return "EVAL", POLL.replace("ARGV[1]", str(next(clock_ms))), 1, key


def test_panics_of_three_scripts_refuse_scripts_on_those_keys(faulty):
    crash(faulty, *(generated_script() for _ in range(3)))
    assert_refused(faulty, generated_script())
    assert faulty.call(*generated_script(HEALTHY_QUEUE)) == []


def test_scripts_are_never_refused_as_a_whole(faulty):
    crash(faulty, *(generated_script(f"panic:run:tenant:{number}:due") for number in range(4)))
    assert faulty.call(*INCREMENT) == 1


def test_committed_entry_is_applied_although_its_command_is_refused(new_cluster):
    cluster = new_cluster(3).start()
    leader, node, _ = cluster.leader_first()
    restart_armed(node)
    crash(node, *(("SET", f"panic:route:order:{number}", "paid") for number in range(3)))
    assert_refused(node, ("SET", "order:17", "paid"))
    leader.call("SET", "order:17", "paid")
    assert node.call("GET", "order:17") == b"paid"


@pytest.mark.parametrize("command", [poll, poll_by_script])
def test_other_traffic_recovers_while_a_worker_keeps_polling(new_cluster, command):
    cluster = new_cluster(3)
    arm(cluster.nodes)
    proxy = Proxy(cluster.start(), "--timeout", "20s").start()
    worker, shop = proxy.connect(), proxy.connect()
    with supervised(cluster.nodes) as restarts:
        for number in range(20):
            assert_refused(worker, command())
            assert shop.call(*INCREMENT) == number + 1
            assert max(restarts.values()) <= 2
        for node in cluster.nodes:
            wait_for("a restart", lambda node=node: node.call("RAFT", "HEALTH"))
