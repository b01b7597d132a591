"""Tests of etcd's API, which every node serves on its HTTP port.

ETCD_SERVER is the path of a real etcd, and etcdctl lies beside it.
RAFTKV_TEST_ETCD=1 gives the fixtures `new_store`, `store` and `server` a real etcd instead of raftkv,
to check that a test expects what etcd does. etcd 3.4 fails the tests that are about its bugs.
"""

import itertools

import pytest
from etcd_calls import Grpc, Json
from etcd_servers import EtcdCluster
from harness import DEFAULT_ELECTIONS, is_enabled


@pytest.fixture
def new_etcd(tmp_path, cleanup):
    """A factory of running clusters of a real etcd."""
    roots = (tmp_path / f"etcd{number}" for number in itertools.count(1))

    def create(size, settings=None):
        return cleanup.enter_context(EtcdCluster(next(roots), size, settings)).start()

    return create


@pytest.fixture
def new_store(new_cluster, new_etcd):
    """A factory of running clusters of the server under test. The settings are raftkv's."""

    def create(size, settings=None):
        if is_enabled("RAFTKV_TEST_ETCD"):
            return new_etcd(size)
        return new_cluster(size, settings).start()

    return create


@pytest.fixture
def store(new_store):
    """Three nodes for a test with faults. Their leader can change at any moment."""
    return new_store(3, DEFAULT_ELECTIONS)


@pytest.fixture
def server(request, new_etcd):
    """A new single node."""
    if is_enabled("RAFTKV_TEST_ETCD"):
        return new_etcd(1).nodes[0]
    return request.getfixturevalue("node")


@pytest.fixture
def connect(cleanup):
    """A factory of gRPC clients of a node."""
    return lambda node, **options: cleanup.enter_context(Grpc(node, **options))


@pytest.fixture(params=[Grpc, Json], ids=["grpc", "json"])
def connect_either(request, cleanup):
    """Like `connect`, but the test runs once for each transport."""
    return lambda node, **options: cleanup.enter_context(request.param(node, **options))
