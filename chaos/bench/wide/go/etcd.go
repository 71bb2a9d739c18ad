package main

import (
	"os"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// etcdSystem has only keys and locks, and no row asks it for anything else.
type etcdSystem struct {
	system
	client  *clientv3.Client
	session *concurrency.Session
}

// connectEtcd returns once the members have a leader, which must grant the session's lease.
func connectEtcd() system {
	client := must(clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Getenv("ETCD_URL"), ",")}))
	return etcdSystem{client: client, session: must(concurrency.NewSession(client))}
}

func (e etcdSystem) create(string)                {}
func (e etcdSystem) openKeys(string)              {}
func (e etcdSystem) put(key string, value []byte) { must(e.client.Put(ctx, key, string(value))) }

// get is linearizable, which is the client's default.
func (e etcdSystem) get(key string) { must(e.client.Get(ctx, key)) }

func (e etcdSystem) lock(name string) {
	mutex := concurrency.NewMutex(e.session, name)
	check(mutex.Lock(ctx))
	check(mutex.Unlock(ctx))
}

func (e etcdSystem) watch(each func()) {
	changes := e.client.Watch(ctx, "key", clientv3.WithCreatedNotify())
	<-changes
	go func() {
		for range changes {
			each()
		}
	}()
}
