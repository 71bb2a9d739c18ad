package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

const (
	nodeCount    = 3
	startTimeout = time.Minute
)

// servers are the processes of one cluster, with their folder.
type servers struct {
	folder    string
	processes []*os.Process
}

func newServers(folder string) (*servers, error) {
	return &servers{folder: folder}, os.Mkdir(folder, 0o700)
}

// command returns a command that runs in the folder, and sees none of the user's settings.
func (s *servers) command(program string, arguments ...string) *exec.Cmd {
	command := exec.Command(program, arguments...)
	command.Dir = s.folder
	command.Env = []string{"HOME=" + s.folder}
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return command
}

func (s *servers) run(program string, arguments ...string) error {
	if output, err := s.command(program, arguments...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s %s: %w: %s", program, strings.Join(arguments, " "), err, output)
	}
	return nil
}

func (s *servers) start(name, program string, arguments ...string) error {
	log, err := os.Create(filepath.Join(s.folder, name+".log"))
	if err != nil {
		return err
	}
	defer log.Close()
	command := s.command(program, arguments...)
	command.Stdout = log
	command.Stderr = log
	if err := command.Start(); err != nil {
		return err
	}
	s.processes = append(s.processes, command.Process)
	return nil
}

func (s *servers) stop() {
	for _, process := range s.processes {
		process.Kill()
		process.Wait()
	}
}

// residentMiB returns the resident memory of each process.
func (s *servers) residentMiB() ([]float64, error) {
	var sizes []float64
	for _, process := range s.processes {
		table, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", process.Pid))
		if err != nil {
			return nil, err
		}
		var mapped, resident int
		if _, err := fmt.Sscan(string(table), &mapped, &resident); err != nil {
			return nil, err
		}
		if resident == 0 {
			return nil, fmt.Errorf("the node with process id %d has ended", process.Pid)
		}
		sizes = append(sizes, float64(resident*os.Getpagesize())/(1<<20))
	}
	return sizes, nil
}

// freePorts returns different ports of the loopback interface that are unused now.
func freePorts(count int) ([]int, error) {
	var ports []int
	for range count {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		defer listener.Close()
		ports = append(ports, listener.Addr().(*net.TCPAddr).Port)
	}
	return ports, nil
}

// await repeats a step until it succeeds.
func await(ctx context.Context, step func() error) error {
	deadline := time.Now().Add(startTimeout)
	for {
		err := step()
		if err == nil || time.Now().After(deadline) || ctx.Err() != nil {
			return errors.Join(err, ctx.Err())
		}
		time.Sleep(200 * time.Millisecond)
	}
}
