"""Where each test suite comes from, and how to run one of its files."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Suite:
    # A PyPI requirement whose sdist holds the tests, OWNER/REPOSITORY@COMMIT on GitHub, or
    # debian:RELEASE/PACKAGE.
    source: str
    # Installed with pip for an sdist, and with npm for a repository. Debian packages are unpacked.
    packages: str
    # A regular expression for the paths of the test files.
    files: str
    # A shell command that runs {file} and writes JUnit XML or TAP to {report}.
    command: str
    # If fewer tests pass on Redis, the installation is broken and a comparison would prove little.
    min_passed: int
    # A shell command that runs once, after the installation.
    build: str = "true"
    # The port on localhost that the tests connect to.
    port: int = 6379


PYTEST = "python -m pytest {file} --junitxml={report} --timeout=120"
MOCHA = "NODE_ENV=test mocha {file} --reporter xunit --reporter-option output={report}"

SUITES = {
    "rq": Suite(
        source="rq==3.1.0",
        packages="redis==8.2.1 pytest==9.1.1 pytest-timeout==2.4.0 psutil==7.0.0",
        # On a busy machine a stopping worker waits out this poll interval, on Redis too.
        build="sed -i s/sleep_time=60/sleep_time=0.2/ rq/worker/base.py",
        files=r"tests/test_\w+\.py",
        command=f"RUN_SLOW_TESTS_TOO=1 {PYTEST}",
        min_passed=780,
    ),
    "kombu": Suite(
        source="kombu==5.7.0",
        packages="redis==8.2.1 pytest==9.1.1 pytest-timeout==2.4.0",
        files=r"t/integration/test_redis\w*\.py",
        command=PYTEST,
        min_passed=120,
    ),
    "nodebb": Suite(
        source="NodeBB/NodeBB@ab329b3b4c4d4cc9717b2938908649382cca2b39",
        packages="mocha@11.8.0 redis@5.12.1 nconf@0.13.0 winston@3.19.0 semver@7.8.5 async@3.2.6"
        " lodash@4.18.1 lru-cache@11.5.2 chalk@4.1.2 validator@13.15.35",
        files=r"test/database\.js",
        command=MOCHA,
        min_passed=290,
    ),
    "bullmq": Suite(
        source="taskforcesh/bullmq@352d3c72bf2bc5ec851630a4cdcba7d44c313ed0",
        packages="vitest@4.1.11 ioredis@5.11.1 redis@6.2.1 cron-parser@5.10.0 msgpackr@2.0.5"
        " node-abort-controller@3.1.1 semver@7.8.5 tslib@2.8.1 sinon@22.1.0 progress@2.0.3"
        " rrule@2.8.1 moment@2.30.1 minimatch@10.2.6 fast-glob@3.3.3 ts-node@10.9.2"
        " typescript@5.9.3 test-console@2.0.0 @types/node@24.13.3 pg@8.23.0",
        build="ts-node -T --project tsconfig-cjs.json scripts/generateRawScripts.ts"
        " && node scripts/commandTransform.js rawScripts src/scripts"
        " && tsc --noCheck -p tsconfig-cjs.json",
        # The files of its default configuration.
        files=r"tests/(?!adapter-|bun-|node-redis|cluster\.|connection\.|sandboxed)[^/]+\.test\.ts",
        command="vitest run {file} --reporter=default --reporter=junit --outputFile={report}",
        min_passed=780,
    ),
    "bull": Suite(
        source="OptimalBits/bull@18004a0ecbf813540867e302ff8adf3fcebb699f",
        packages="mocha@8.4.0 ioredis@5.3.2 cron-parser@4.9.0 get-port@5.1.1 lodash@4.18.1"
        " msgpackr@1.11.2 semver@7.8.5 uuid@8.3.2 chai@4.5.0 delay@4.4.1 expect.js@0.3.1"
        " fast-glob@3.3.3 minimatch@7.4.6 moment@2.30.1 p-reflect@1.0.0 sinon@7.5.0",
        build="node generateRawScripts.js && node commandTransform.js rawScripts lib/scripts",
        files=r"test/test_.+\.js",
        command=MOCHA,
        min_passed=275,
    ),
    "fakeredis": Suite(
        source="fakeredis==2.42.0",
        packages="redis==8.2.1 valkey==6.1.1 lupa==2.6 pytest==9.1.1 pytest-timeout==2.4.0"
        " pytest-asyncio==1.4.0 pytest-mock==3.15.1",
        # The other files test modules, other servers or versions, random commands, or fakeredis.
        files=r"test/(test_keyspace|test_mixins/test_|test_async/test_)\w+\.py",
        # The deselected test disables its own user, which closes its connection on raftkv by design
        # (docs/SECURITY.md). It then cannot enable the user again, so the later tests would fail.
        command=f"{PYTEST} -m real --deselect 'test/test_mixins/test_acl_commands.py::test_auth['",
        min_passed=2000,
        port=6390,
    ),
    "bee-queue": Suite(
        source="bee-queue/bee-queue@cabb58213171f6c9aebc4ec5a74339c2fe4b2c4c",
        packages="ava@5.3.1 ava-spec@1.1.1 redis@3.1.2 p-finally@2.0.1 promise-callbacks@3.8.2"
        " sinon@22.1.0 @sinonjs/fake-timers@15.0.0 sandboxed-module@2.0.4 semver@7.8.5",
        files=r"test/(delay|job|queue)-test\.js",
        command="ava {file} --serial --timeout=5m --tap >{report}",
        min_passed=120,
    ),
    "arq": Suite(
        source="arq==0.28.0",
        packages="redis==4.6.0 pytest==8.4.2 pytest-timeout==2.4.0 pytest-asyncio==0.23.6"
        " pytest-mock==3.15.1 dirty-equals==0.11 msgpack==1.1.2 pydantic==2.12.5 pytz==2025.2"
        " watchfiles==1.1.1",
        files=r"tests/test_\w+\.py",
        command=PYTEST,
        min_passed=165,
    ),
    "go-redis": Suite(
        source="debian:forky/golang-github-redis-go-redis-dev",
        packages="golang-github-onsi-ginkgo-v2-dev golang-gomega-dev",
        # Debian has Ginkgo and Gomega, but not the forks of them that these tests import. It also
        # omits the file of examples, which declares `ctx` for all tests.
        build="""
            export GO111MODULE=off CGO_ENABLED=0 GOPATH="$(realpath ../debian/usr/share/gocode)"
            here=$PWD
            cd "$GOPATH/src/github.com/redis/go-redis"
            sed -i s,github.com/bsm/,github.com/onsi/, *_test.go
            echo 'package redis_test; import "context"; var ctx = context.TODO()' >ctx_test.go
            go test -c -vet=off -o "$here/ginkgo.test"
            cp *_test.go "$here"
            cd "$here"
            rm -r ../debian
        """,
        # The other files test modules, several servers, or the client alone.
        files=r"((acl_|bitmap_)?commands|command|iterator|pipeline|pool|pubsub|race|redis|tx)"
        r"_test\.go",
        # With RE_CLUSTER, the tests use one server and do not set up Sentinel or Redis Cluster.
        # The skipped XRead test leaves a goroutine that can fail the next test, on Redis too.
        command="RE_CLUSTER=true REDIS_VERSION=7.4 ./ginkgo.test -test.run TestGinkgoSuite"
        " -ginkgo.focus-file /{file} -ginkgo.skip 'cluster races|XRead LastEntry blocks'"
        " -ginkgo.seed 1 -ginkgo.no-color -ginkgo.junit-report {report}",
        min_passed=490,
    ),
}
