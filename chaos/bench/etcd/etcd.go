package main

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// etcdStore is a connection to etcd's leader, so that no request is forwarded.
type etcdStore struct{ client *clientv3.Client }

func (s etcdStore) put(ctx context.Context, key string, value []byte) error {
	_, err := s.client.Put(ctx, key, string(value))
	return err
}

// get is linearizable, which is the client's default.
func (s etcdStore) get(ctx context.Context, key string) ([]byte, error) {
	answer, err := s.client.Get(ctx, key)
	if err != nil || len(answer.Kvs) == 0 {
		return nil, err
	}
	return answer.Kvs[0].Value, nil
}

// startEtcd starts three members with TLS on all ports and otherwise default settings, and returns the connections,
// which end with the context. Authentication is off, which spares etcd work that unibus does.
func startEtcd(ctx context.Context, s *servers, program string, connections int) ([]store, string, error) {
	ports, err := freePorts(2 * nodeCount)
	if err != nil {
		return nil, "", err
	}
	hosts := []string{"127.0.0.1:0"}
	certificates := filepath.Join(s.folder, "tls")
	identity, err := transport.SelfCert(zap.NewNop(), certificates, hosts, 1, x509.ExtKeyUsageClientAuth)
	if err != nil {
		return nil, "", err
	}
	var clientURLs, peerURLs, members []string
	for n := range nodeCount {
		clientURLs = append(clientURLs, fmt.Sprintf("https://127.0.0.1:%d", ports[2*n]))
		peerURLs = append(peerURLs, fmt.Sprintf("https://127.0.0.1:%d", ports[2*n+1]))
		members = append(members, fmt.Sprintf("e%d=%s", n, peerURLs[n]))
	}
	for n := range nodeCount {
		name := fmt.Sprintf("e%d", n)
		err := s.start(name, program, "--name", name, "--initial-cluster", strings.Join(members, ","),
			"--listen-client-urls", clientURLs[n], "--advertise-client-urls", clientURLs[n],
			"--listen-peer-urls", peerURLs[n], "--initial-advertise-peer-urls", peerURLs[n],
			"--cert-file", identity.CertFile, "--key-file", identity.KeyFile, "--peer-auto-tls")
		if err != nil {
			return nil, "", err
		}
	}

	trust, err := transport.TLSInfo{TrustedCAFile: identity.CertFile}.ClientConfig()
	if err != nil {
		return nil, "", err
	}
	connect := func(urls ...string) (*clientv3.Client, error) {
		client, err := clientv3.New(clientv3.Config{Endpoints: urls, TLS: trust, Logger: zap.NewNop()})
		if err == nil {
			context.AfterFunc(ctx, func() { client.Close() })
		}
		return client, err
	}
	probe, err := connect(clientURLs...)
	if err != nil {
		return nil, "", err
	}
	var leader, version string
	err = await(ctx, func() error {
		ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		for _, url := range clientURLs {
			status, err := probe.Status(ctx, url)
			if err != nil {
				return fmt.Errorf("ask etcd at %s for its leader: %w", url, err)
			}
			if status.Leader == status.Header.MemberId {
				leader = url
				version = status.Version
				return nil
			}
		}
		return errors.New("etcd has elected no leader")
	})
	if err != nil {
		return nil, "", err
	}

	var stores []store
	for range connections {
		client, err := connect(leader)
		if err != nil {
			return nil, "", err
		}
		stores = append(stores, etcdStore{client})
	}
	return stores, version, nil
}
