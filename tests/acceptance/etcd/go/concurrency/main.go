// This program uses clientv3's mutex, election, STM and watch while test_go.py disturbs the cluster.
//
// For each line on its input, it prints the number of rounds that each kind of worker has completed.
// At the end of its input, it checks the final state. It exits with code 1 if a guarantee is broken.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	// A call to a hung node ends only with its context. The worker then tries again.
	attemptTimeout = 5 * time.Second
	// The deadline of a wait that only a broken server can exhaust.
	finalTimeout   = 2 * time.Minute
	pause          = 100 * time.Millisecond
	workersPerKind = 2
)

var (
	client  *clientv3.Client
	stopped atomic.Bool
	rounds  = map[string]*atomic.Int64{"put": {}, "mutex": {}, "election": {}, "stm": {}, "watch": {}}
	// The transfers that failed, and so may or may not have been applied.
	transfersInDoubt atomic.Int64
)

func check(holds bool, format string, arguments ...any) {
	if !holds {
		log.Fatalf(format, arguments...)
	}
}

func must[T any](value T, err error) T {
	check(err == nil, "%v", err)
	return value
}

// attempt reports whether the call succeeded. It accepts only the errors that a fault explains.
func attempt(call func(context.Context) error) bool {
	ctx, cancel := context.WithTimeout(context.Background(), attemptTimeout)
	defer cancel()
	err := call(ctx)
	if err == nil {
		return true
	}
	log.Printf("attempt failed: %v", err)
	code := status.Code(err)
	if known, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		code = known.Code()
	}
	check(ctx.Err() != nil || code == codes.Unavailable || code == codes.DeadlineExceeded,
		"no fault explains the error %q, with code %v", err, code)
	return false
}

func persist(call func(context.Context) error) {
	for !attempt(call) {
		time.Sleep(pause)
	}
}

// inSession gives each round a lease of its own. A hung node may execute an abandoned Unlock much
// later, which would release the next round's lock if both rounds had the same key.
func inSession(round func(context.Context, *concurrency.Session) error) func(context.Context) error {
	return func(ctx context.Context) error {
		session, err := concurrency.NewSession(client, concurrency.WithContext(ctx))
		if err != nil {
			return err
		}
		defer session.Orphan()
		defer persist(func(ctx context.Context) error {
			_, err := client.Revoke(ctx, session.Lease())
			if errors.Is(err, rpctypes.ErrLeaseNotFound) {
				return nil
			}
			return err
		})
		return round(ctx, session)
	}
}

// An exclusive section must have one holder at a time, in the order of their fencing tokens.
type exclusive struct {
	mutex     sync.Mutex
	lastToken int64
}

func (section *exclusive) hold(name string, token int64) {
	check(section.mutex.TryLock(), "the %s has two holders", name)
	defer section.mutex.Unlock()
	check(token > section.lastToken, "the %s's token %d follows %d", name, token, section.lastToken)
	section.lastToken = token
	// The other worker queues meanwhile.
	time.Sleep(2 * pause)
}

var locked, elected exclusive

func lock(ctx context.Context, session *concurrency.Session) error {
	mutex := concurrency.NewMutex(session, "/mutex")
	if err := mutex.Lock(ctx); err != nil {
		return err
	}
	reply, err := client.Txn(ctx).If(mutex.IsOwner()).Then(clientv3.OpGet(mutex.Key())).Commit()
	if err != nil {
		return err
	}
	check(reply.Succeeded, "the holder of the mutex does not own it")
	locked.hold("mutex", reply.Responses[0].GetResponseRange().Kvs[0].CreateRevision)
	return mutex.Unlock(ctx)
}

func campaign(ctx context.Context, session *concurrency.Session) error {
	election := concurrency.NewElection(session, "/election")
	if err := election.Campaign(ctx, "candidate"); err != nil {
		return err
	}
	elected.hold("election", election.Rev())
	if err := election.Proclaim(ctx, election.Key()); err != nil {
		return err
	}
	// The channel closes without a value if the observer's read fails.
	observed, ok := <-election.Observe(ctx)
	if !ok {
		return status.Error(codes.Unavailable, "the observer has ended")
	}
	check(string(observed.Kvs[0].Value) == election.Key(), "%s leads, but the observer sees %v", election.Key(), observed.Kvs)
	return election.Resign(ctx)
}

// number returns 0 for the empty value of a missing key.
func number(value string) int64 {
	if value == "" {
		return 0
	}
	return must(strconv.ParseInt(value, 10, 64))
}

// transfer moves one unit between two accounts, so their sum stays 0.
func transfer(ctx context.Context) error {
	_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
		debit, credit := number(stm.Get("/debit")), number(stm.Get("/credit"))
		check(debit+credit == 0, "a transaction has read the balances %d and %d", debit, credit)
		stm.Put("/debit", fmt.Sprint(debit-1))
		stm.Put("/credit", fmt.Sprint(credit+1))
		return nil
	}, concurrency.WithAbortContext(ctx))
	// STM reads its second key from any node, at the revision of its first. That node may lag.
	if errors.Is(err, rpctypes.ErrFutureRev) {
		return status.Error(codes.Unavailable, err.Error())
	}
	if err != nil {
		transfersInDoubt.Add(1)
	}
	return err
}

func put(ctx context.Context) error {
	_, err := client.Put(ctx, "/put", "value")
	return err
}

// watchTransfers requires one watch to deliver every transfer once and in order, through all faults.
func watchTransfers() {
	for reply := range client.Watch(context.Background(), "/credit", clientv3.WithRev(1)) {
		check(reply.Err() == nil, "the watch has failed: %v", reply.Err())
		for _, event := range reply.Events {
			expected := rounds["watch"].Add(1)
			check(number(string(event.Kv.Value)) == expected, "expected transfer %d, got %v", expected, event)
		}
	}
	log.Fatal("the watch has ended")
}

func checkTransfers(ctx context.Context) {
	var applied int64
	persist(func(ctx context.Context) error {
		reply, err := client.Get(ctx, "/credit")
		if err == nil {
			applied = number(string(reply.Kvs[0].Value))
		}
		return err
	})
	acknowledged, inDoubt := rounds["stm"].Load(), transfersInDoubt.Load()
	check(acknowledged <= applied && applied <= acknowledged+inDoubt,
		"%d transfers were applied, but %d were acknowledged and %d are in doubt", applied, acknowledged, inDoubt)
	for rounds["watch"].Load() < applied {
		check(ctx.Err() == nil, "the watch has delivered %d of %d transfers", rounds["watch"].Load(), applied)
		time.Sleep(pause)
	}
}

// holdThroughout takes a mutex, and returns a function that checks that it has never been lost.
func holdThroughout() func() {
	var session *concurrency.Session
	persist(func(ctx context.Context) error {
		lease, err := client.Grant(ctx, 60)
		if err == nil {
			session = must(concurrency.NewSession(client, concurrency.WithLease(lease.ID)))
		}
		return err
	})
	mutex := concurrency.NewMutex(session, "/held")
	persist(mutex.Lock)
	return func() {
		select {
		case <-session.Done():
			log.Fatal("the session has ended")
		default:
		}
		persist(func(ctx context.Context) error {
			reply, err := client.Txn(ctx).If(mutex.IsOwner()).Commit()
			check(err != nil || reply.Succeeded, "the mutex that was held throughout is lost")
			return err
		})
	}
}

func connect() *clientv3.Client {
	endpoints := flag.String("endpoints", "", "the nodes' URLs, separated by commas")
	caFile := flag.String("ca-file", "", "the CA that has signed the nodes' certificates")
	passwordFile := flag.String("password-file", "", "the password of the user `default`")
	keepalive := flag.Duration("keepalive", 0, "DialKeepAliveTime and DialKeepAliveTimeout")
	flag.Parse()
	config := clientv3.Config{
		Endpoints:            strings.Split(*endpoints, ","),
		DialTimeout:          finalTimeout,
		DialKeepAliveTime:    *keepalive,
		DialKeepAliveTimeout: *keepalive,
		Logger:               zap.NewNop(),
	}
	if *caFile != "" {
		config.TLS = must(transport.TLSInfo{TrustedCAFile: *caFile}.ClientConfig())
	}
	if *passwordFile != "" {
		config.Username = "default"
		config.Password = strings.TrimSpace(string(must(os.ReadFile(*passwordFile))))
	}
	return must(clientv3.New(config))
}

func main() {
	log.SetFlags(log.Lmicroseconds)
	client = connect()
	checkStillHeld := holdThroughout()
	go watchTransfers()

	var workers sync.WaitGroup
	for kind, round := range map[string]func(context.Context) error{
		"put": put, "mutex": inSession(lock), "election": inSession(campaign), "stm": transfer,
	} {
		for range workersPerKind {
			workers.Go(func() {
				for ; !stopped.Load(); time.Sleep(pause) {
					if attempt(round) {
						rounds[kind].Add(1)
					}
				}
			})
		}
	}

	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		counts := map[string]int64{}
		for kind, count := range rounds {
			counts[kind] = count.Load()
		}
		fmt.Println(string(must(json.Marshal(counts))))
	}
	stopped.Store(true)
	workers.Wait()

	ctx, cancel := context.WithTimeout(context.Background(), finalTimeout)
	defer cancel()
	checkTransfers(ctx)
	checkStillHeld()
}
