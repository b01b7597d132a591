// This program is the gRPC client of bench/etcd. It runs one workload, and prints its result as a number.
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	clients  = 50
	watchers = 1000
	// The keys of the workloads that measure a rate or a latency.
	workingSet = 10_000
	// etcd's default limit of operations in a transaction.
	batch = 128
	// etcd drops a write that it has forwarded to a dead leader, and reports that only after 7 s.
	retryAfter = 200 * time.Millisecond
)

var (
	endpoints = flag.String("endpoints", "", "the nodes' addresses, separated by commas")
	duration  = flag.Duration("duration", 5*time.Second, "how long to measure, after a warm-up of a fifth of that")
	keys      = flag.Int("keys", workingSet, "how many keys `fill` writes")
	value     = strings.Repeat("v", 100)
	object    = strings.Repeat("o", 1024)
	ctx       = context.Background()
)

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

// connect returns a client with connections of its own. It sends its calls to the endpoints in turn.
func connect() *clientv3.Client {
	return must(clientv3.New(clientv3.Config{Endpoints: strings.Split(*endpoints, ","), Logger: zap.NewNop()}))
}

func key(number int) string { return fmt.Sprintf("/bench/%09d", number) }

func milliseconds(span time.Duration) float64 { return span.Seconds() * 1000 }

// repeat calls `request` in a closed loop, and returns the durations of the calls after the warm-up.
func repeat(start time.Time, request func()) (spans []time.Duration) {
	warm := start.Add(*duration / 5)
	for now := time.Now(); now.Before(warm.Add(*duration)); now = time.Now() {
		request()
		if now.After(warm) {
			spans = append(spans, time.Since(now))
		}
	}
	return spans
}

// rate returns the requests per second of all clients.
func rate(newRequest func(*clientv3.Client) func()) float64 {
	var requests []func()
	for range clients {
		requests = append(requests, newRequest(connect()))
	}
	var total atomic.Int64
	var group sync.WaitGroup
	start := time.Now()
	for _, request := range requests {
		group.Go(func() { total.Add(int64(len(repeat(start, request)))) })
	}
	group.Wait()
	return float64(total.Load()) / duration.Seconds()
}

// latency returns the median in milliseconds.
func latency(request func()) float64 {
	spans := repeat(time.Now(), request)
	if len(spans) == 0 {
		log.Fatal("no request has started after the warm-up; measure for longer")
	}
	slices.Sort(spans)
	return milliseconds(spans[len(spans)/2])
}

func put(client *clientv3.Client) func() {
	return func() { must(client.Put(ctx, key(rand.N(workingSet)), value)) }
}

func get(client *clientv3.Client) func() {
	return func() {
		if len(must(client.Get(ctx, key(rand.N(workingSet)))).Kvs) != 1 {
			log.Fatal("a key is missing; run `fill` first")
		}
	}
}

// update is the transaction with which Kubernetes replaces an object. No other client writes this one.
func update(client *clientv3.Client) func() {
	name, revision := fmt.Sprintf("/registry/pods/%x", rand.Uint64()), int64(0)
	return func() {
		unchanged := clientv3.Compare(clientv3.ModRevision(name), "=", revision)
		reply := must(client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(name, object)).Else(clientv3.OpGet(name)).Commit())
		if !reply.Succeeded {
			log.Fatalf("%s is no longer at revision %d", name, revision)
		}
		revision = reply.Header.Revision
	}
}

// notify measures from the start of a put until the last watcher has its event.
func notify() float64 {
	const name = "/watched"
	received := make(chan struct{}, watchers)
	for range clients {
		client := connect()
		for range watchers / clients {
			replies := client.Watch(ctx, name, clientv3.WithCreatedNotify())
			<-replies
			go func() {
				for reply := range replies {
					for range reply.Events {
						received <- struct{}{}
					}
				}
				log.Fatal("a watch has ended")
			}()
		}
	}
	writer := connect()
	return latency(func() {
		must(writer.Put(ctx, name, value))
		for range watchers {
			<-received
		}
	})
}

// fill returns the number of keys under the prefix, as the server counts them.
func fill() float64 {
	client := connect()
	var next atomic.Int64
	var group sync.WaitGroup
	for range 8 {
		group.Go(func() {
			for {
				first := int(next.Add(batch)) - batch
				if first >= *keys {
					return
				}
				var puts []clientv3.Op
				for number := first; number < min(first+batch, *keys); number++ {
					puts = append(puts, clientv3.OpPut(key(number), value))
				}
				must(client.Txn(ctx).Then(puts...).Commit())
			}
		})
	}
	group.Wait()
	// A single range over all keys would add to the server's memory.
	var count int64
	for first := 0; first < *keys; first += workingSet {
		count += must(client.Get(ctx, key(first), clientv3.WithRange(key(first+workingSet)), clientv3.WithCountOnly())).Count
	}
	return float64(count)
}

// longestWrite prints a line once it writes, and goes on until its input ends. A write includes its retries.
func longestWrite() float64 {
	client := connect()
	write := func() time.Duration {
		for start := time.Now(); ; time.Sleep(time.Millisecond) {
			attempt, cancel := context.WithTimeout(ctx, retryAfter)
			_, err := client.Put(attempt, key(0), value)
			cancel()
			if err == nil {
				return time.Since(start)
			}
		}
	}
	for range 100 {
		write()
	}
	fmt.Println("writing")
	var stopped atomic.Bool
	go func() {
		must(io.Copy(io.Discard, os.Stdin))
		stopped.Store(true)
	}()
	var longest time.Duration
	for !stopped.Load() {
		longest = max(longest, write())
	}
	return milliseconds(longest)
}

func main() {
	log.SetFlags(0)
	flag.Parse()
	// The client shares the machine with the servers, so it trades memory for CPU time.
	debug.SetGCPercent(800)
	workload := map[string]func() float64{
		"puts":          func() float64 { return rate(put) },
		"updates":       func() float64 { return rate(update) },
		"gets":          func() float64 { return rate(get) },
		"put":           func() float64 { return latency(put(connect())) },
		"notify":        notify,
		"fill":          fill,
		"longest-write": longestWrite,
	}[flag.Arg(0)]
	if workload == nil {
		log.Fatalf("unknown workload %q", flag.Arg(0))
	}
	fmt.Println(workload())
}
