package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

const nodeCount = 3

// processes are the servers of one cluster, with their folder.
type processes struct {
	folder  string
	started []*exec.Cmd
}

func newProcesses() (*processes, error) {
	folder, err := os.MkdirTemp("", "unibus-beside-nats-")
	return &processes{folder: folder}, err
}

// command returns a command that sees none of the user's settings, and ends with this program.
func (p *processes) command(ctx context.Context, program string, arguments ...string) *exec.Cmd {
	command := exec.CommandContext(ctx, program, arguments...)
	command.Env = []string{"HOME=" + p.folder}
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	return command
}

func (p *processes) start(command *exec.Cmd) error {
	err := command.Start()
	if err == nil {
		p.started = append(p.started, command)
	}
	return err
}

func (p *processes) stop() {
	for _, command := range p.started {
		command.Process.Signal(syscall.SIGTERM)
	}
	for _, command := range p.started {
		command.Wait()
	}
	os.RemoveAll(p.folder)
}

// unibusNodes is a cluster of `unibus-node dev`.
type unibusNodes struct {
	*processes
	ctl  string
	pids []int
}

func startUnibus(p *processes, bin string, workers int) (unibusNodes, error) {
	nodes := unibusNodes{processes: p, ctl: filepath.Join(bin, "unibusctl")}
	program := filepath.Join(bin, "unibus-node")
	dev := p.command(context.Background(), program, "dev", "--dir", filepath.Join(p.folder, "dev"))
	if workers > 0 {
		dev.Env = append(dev.Env, fmt.Sprint("TOKIO_WORKER_THREADS=", workers))
	}
	output, err := dev.StdoutPipe()
	if err != nil {
		return nodes, err
	}
	dev.Stderr = dev.Stdout
	if err := p.start(dev); err != nil {
		return nodes, err
	}

	// Older builds have no `dev --json`.
	var said strings.Builder
	for lines := bufio.NewScanner(output); lines.Scan(); {
		if strings.Contains(lines.Text(), "ready after") {
			go io.Copy(io.Discard, output)
			nodes.pids, err = children(dev.Process.Pid)
			return nodes, err
		}
		fmt.Fprintln(&said, lines.Text())
	}
	return nodes, fmt.Errorf("start unibus: %v: %s", dev.Wait(), &said)
}

// children returns the nodes that `unibus-node dev` has started.
func children(parent int) ([]int, error) {
	var pids []int
	paths, _ := filepath.Glob("/proc/[0-9]*/status")
	for _, path := range paths {
		if status, _ := os.ReadFile(path); int(numberAfter(status, "\nPPid:", 0)) == parent {
			pids = append(pids, int(numberAfter(status, "\nPid:", 0)))
		}
	}
	if len(pids) != nodeCount {
		return nil, fmt.Errorf("start unibus: found %d processes, expected %d nodes", len(pids), nodeCount)
	}
	return pids, nil
}

func (n unibusNodes) servers() []int { return n.pids }

func (n unibusNodes) measure(ctx context.Context, r row, t turn) (figures, error) {
	t.warmup = max(t.warmup, r.warmupMin)
	for {
		var addCosts func(figures) error
		begun := time.Now()
		done, err := n.bench(ctx, t.timed(r.bench), func(pid int) { addCosts = t.meter(append([]int{pid}, n.pids...)) })
		if err != nil {
			return nil, err
		}
		found := done.figures()
		// The meter starts with the program. Its count is valid if the load was running by the end of the warm-up.
		setup := time.Since(begun) - t.warmup - t.duration
		if setup <= t.warmup {
			return found, addCosts(found)
		}
		if setup > patience {
			return nil, fmt.Errorf("the load took %.0f s longer than planned; use a quiet machine", setup.Seconds())
		}
		fmt.Fprintf(os.Stderr, "%s: repeating a turn whose setup of %.1f s outlasted -warmup\n", r.name, setup.Seconds())
		t.warmup = 2 * setup
	}
}

// timed returns the arguments of `unibusctl bench` that run a load for this turn.
func (t turn) timed(load string) string {
	const form = "%s --size %d --warmup %dms --for %dms"
	return fmt.Sprintf(form, load, bodyBytes, t.warmup.Milliseconds(), t.duration.Milliseconds())
}

// report is the output of `unibusctl bench`.
type report struct {
	Messages   float64                     `json:"messages_per_second"`
	Deliveries float64                     `json:"deliveries_per_second"`
	Latency    *struct{ P50, P99 float64 } `json:"latency_us"`
}

func (r report) figures() figures {
	found := figures{rate: max(r.Messages, r.Deliveries)}
	if r.Latency != nil {
		found[p50] = r.Latency.P50 / 1000
		found[p99] = r.Latency.P99 / 1000
	}
	return found
}

// bench runs `unibusctl bench`, and passes its process id to started.
func (n unibusNodes) bench(ctx context.Context, load string, started func(pid int)) (report, error) {
	line := "bench " + load + " --json"
	var output bytes.Buffer
	command := n.command(ctx, n.ctl, strings.Fields(line)...)
	command.Stdout = &output
	command.Stderr = os.Stderr
	if err := command.Start(); err != nil {
		return report{}, err
	}
	started(command.Process.Pid)
	if err := command.Wait(); err != nil {
		return report{}, fmt.Errorf("unibusctl %s: %w", line, err)
	}

	var done report
	err := json.Unmarshal(output.Bytes(), &done)
	return done, err
}

// natsServers are the servers n1, n2 and n3.
type natsServers struct {
	urls        []string
	pids        []int
	alwaysSyncs bool
}

func startNATS(p *processes, program string, alwaysSyncs bool) (system, error) {
	addresses, err := freeAddresses(2 * nodeCount)
	if err != nil {
		return nil, err
	}
	routes := "nats://" + strings.Join(addresses[nodeCount:], ", nats://")
	settings := ""
	if alwaysSyncs {
		settings = ", sync_interval: always"
	}

	servers := natsServers{alwaysSyncs: alwaysSyncs}
	for n := range nodeCount {
		store := filepath.Join(p.folder, fmt.Sprint("nats", n+1))
		const form = "server_name: n%d\nlisten: %s\njetstream { store_dir: %q%s }\n" +
			"cluster { name: bench, listen: %q, routes: [%s] }\n"
		config := fmt.Appendf(nil, form, n+1, addresses[n], store, settings, addresses[nodeCount+n], routes)
		if err := os.WriteFile(store+".conf", config, 0o600); err != nil {
			return nil, err
		}
		if err := p.start(p.command(context.Background(), program, "-c", store+".conf")); err != nil {
			return nil, err
		}
		servers.urls = append(servers.urls, "nats://"+addresses[n])
		servers.pids = append(servers.pids, p.started[n].Process.Pid)
	}
	return servers, nil
}

func (s natsServers) servers() []int { return s.pids }

func (s natsServers) measure(ctx context.Context, r row, t turn) (figures, error) {
	if s.alwaysSyncs && r.defaultOnly {
		return nil, nil
	}
	load := &natsLoad{ctx: ctx, servers: s, turn: t}
	defer load.close()
	found, err := r.nats(load)
	if err == nil && load.addCosts != nil {
		err = load.addCosts(found)
	}
	return found, err
}

// freeAddresses returns different addresses of the loopback interface that are unused now.
func freeAddresses(count int) ([]string, error) {
	var addresses []string
	for range count {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		defer listener.Close()
		addresses = append(addresses, listener.Addr().String())
	}
	return addresses, nil
}
