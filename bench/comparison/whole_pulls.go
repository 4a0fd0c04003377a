// The load generator for whole pulls. It reads a plan as JSON from standard input, and prints the result as JSON.
//
// Each pull opens a new TLS connection, without session resumption, and sends the requests that containerd sends. The
// program uses no connection pool and hashes no blobs, so that it needs less CPU time than any of the servers.
package main

import (
	"bufio"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"runtime/debug"
	"sync"
	"time"
)

const (
	pullTimeout = 30 * time.Second
	bufferBytes = 256 * 1024
)

// content is a path, and the size of the body that a GET must return.
type content struct {
	Path string
	Size int
}

// plan describes the load. If Token and TokenForm are both empty, the server must require no authentication.
type plan struct {
	Address   string
	Clients   int
	Seconds   float64
	Accept    string
	TagPath   string    // The manifest by tag, which is requested with HEAD.
	Contents  []content // The manifest by digest and the blobs, which are requested with GET.
	Token     string    // A token that was signed in advance.
	TokenForm string    // The form with which each pull requests a new token from /token.
}

type result struct {
	Seconds     float64   `json:"seconds"`
	PullSeconds []float64 `json:"durations"`
}

// Go servers would otherwise negotiate a post-quantum key exchange, which costs more and which OpenSSL 3.0 lacks.
var tlsConfig = &tls.Config{
	InsecureSkipVerify: true,
	MinVersion:         tls.VersionTLS13,
	CurvePreferences:   []tls.CurveID{tls.X25519},
}

// bufferedConn reads several TLS records with one system call.
type bufferedConn struct {
	net.Conn
	reader *bufio.Reader
}

func (conn bufferedConn) Read(buffer []byte) (int, error) {
	return conn.reader.Read(buffer)
}

// client makes one pull at a time, and reuses its buffers.
type client struct {
	plan       *plan
	conn       *tls.Conn
	ciphertext *bufio.Reader
	plaintext  *bufio.Reader
	body       []byte
}

// call sends a request and returns the response's body, which is valid until the next call.
func (c *client) call(method, path, headers, form string, status int) ([]byte, error) {
	_, err := fmt.Fprintf(c.conn, "%s %s HTTP/1.1\r\nHost: %s\r\n%s\r\n%s", method, path, c.plan.Address, headers, form)
	if err != nil {
		return nil, err
	}
	response, err := http.ReadResponse(c.plaintext, &http.Request{Method: method})
	if err != nil {
		return nil, err
	}
	if response.StatusCode != status {
		return nil, fmt.Errorf("%s %s returned status %d, expected %d", method, path, response.StatusCode, status)
	}

	size := 0
	for err == nil && size < len(c.body) {
		var count int
		count, err = response.Body.Read(c.body[size:])
		size += count
	}
	if err != io.EOF {
		return nil, fmt.Errorf("%s %s returned a broken or oversized body: %v", method, path, err)
	}
	return c.body[:size], nil
}

// logIn provokes the challenge, and returns the token with which to answer it.
func (c *client) logIn(headers string) (string, error) {
	if _, err := c.call("HEAD", c.plan.TagPath, headers, "", http.StatusUnauthorized); err != nil {
		return "", err
	}
	form := c.plan.TokenForm
	if form == "" {
		return c.plan.Token, nil
	}

	headers = fmt.Sprintf("Content-Type: application/x-www-form-urlencoded\r\nContent-Length: %d\r\n", len(form))
	body, err := c.call("POST", "/token", headers, form, http.StatusOK)
	if err != nil {
		return "", err
	}
	var issued struct {
		Token string `json:"access_token"`
	}
	err = json.Unmarshal(body, &issued)
	return issued.Token, err
}

func (c *client) pull() error {
	socket, err := net.DialTimeout("tcp", c.plan.Address, pullTimeout)
	if err != nil {
		return err
	}
	c.ciphertext.Reset(socket)
	c.conn = tls.Client(bufferedConn{socket, c.ciphertext}, tlsConfig)
	c.plaintext.Reset(c.conn)
	defer c.conn.Close()
	if err := socket.SetDeadline(time.Now().Add(pullTimeout)); err != nil {
		return err
	}

	headers := "Accept: " + c.plan.Accept + "\r\n"
	if c.plan.Token != "" || c.plan.TokenForm != "" {
		token, err := c.logIn(headers)
		if err != nil {
			return err
		}
		headers += "Authorization: Bearer " + token + "\r\n"
	}

	if _, err := c.call("HEAD", c.plan.TagPath, headers, "", http.StatusOK); err != nil {
		return err
	}
	for _, expected := range c.plan.Contents {
		body, err := c.call("GET", expected.Path, headers, "", http.StatusOK)
		if err != nil {
			return err
		}
		if len(body) != expected.Size {
			return fmt.Errorf("%s returned %d bytes, expected %d", expected.Path, len(body), expected.Size)
		}
	}
	return nil
}

// pullUntil repeats pulls until the deadline or the first error, and returns the duration of each in seconds.
func pullUntil(load *plan, deadline time.Time) ([]float64, error) {
	c := client{
		plan:       load,
		ciphertext: bufio.NewReaderSize(nil, bufferBytes),
		plaintext:  bufio.NewReader(nil),
		body:       make([]byte, bufferBytes),
	}
	var durations []float64
	for started := time.Now(); started.Before(deadline); started = time.Now() {
		if err := c.pull(); err != nil {
			return nil, err
		}
		durations = append(durations, time.Since(started).Seconds())
	}
	return durations, nil
}

func run() error {
	var load plan
	if err := json.NewDecoder(os.Stdin).Decode(&load); err != nil {
		return err
	}

	started := time.Now()
	deadline := started.Add(time.Duration(load.Seconds * float64(time.Second)))
	durations := make([][]float64, load.Clients)
	failures := make([]error, load.Clients)
	var clients sync.WaitGroup
	for number := 0; number < load.Clients; number++ {
		clients.Add(1)
		go func(number int) {
			defer clients.Done()
			durations[number], failures[number] = pullUntil(&load, deadline)
		}(number)
	}
	clients.Wait()

	summary := result{Seconds: time.Since(started).Seconds()}
	for number, failure := range failures {
		if failure != nil {
			return failure
		}
		summary.PullSeconds = append(summary.PullSeconds, durations[number]...)
	}
	if len(summary.PullSeconds) == 0 {
		return errors.New("no pull finished")
	}
	return json.NewEncoder(os.Stdout).Encode(summary)
}

func main() {
	debug.SetGCPercent(400)
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
