// The load generator for pushes of small images. It reads a plan as JSON from standard input, and prints the result as
// JSON.
//
// Each client pushes one image at a time, and its blobs one after the other. All layers begin with the same random
// bytes, whose hash is computed once, so that the program needs less CPU time than any of the servers.
package main

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"encoding"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"sync"
	"time"
)

const (
	uniqueBytes  = 16
	manifestType = "application/vnd.oci.image.manifest.v1+json"
	configType   = "application/vnd.oci.image.config.v1+json"
	layerType    = "application/vnd.oci.image.layer.v1.tar"
	blobType     = "application/octet-stream"
)

// plan describes the load. With Patch, each blob is sent with POST, PATCH and PUT, as Docker and skopeo do.
type plan struct {
	URLs         []string // The servers. Client n uses number n modulo their count, and so for the repositories.
	Repositories []string
	Token        string
	Clients      int
	Seconds      float64
	Layers       int
	LayerBytes   int
	Patch        bool
}

type descriptor struct {
	MediaType string `json:"mediaType"`
	Digest    string `json:"digest"`
	Size      int    `json:"size"`
}

type client struct {
	plan       *plan
	http       *http.Client
	repository *url.URL
	layer      []byte
	prefixHash []byte // The state of the hash before the layer's last uniqueBytes.
}

func newClient(load *plan, number int) (*client, error) {
	server := load.URLs[number%len(load.URLs)]
	repository, err := url.Parse(server + "/v2/" + load.Repositories[number%len(load.Repositories)] + "/")
	if err != nil {
		return nil, err
	}
	layer := make([]byte, load.LayerBytes)
	rand.Read(layer)
	hash := sha256.New()
	hash.Write(layer[:len(layer)-uniqueBytes])
	state, err := hash.(encoding.BinaryMarshaler).MarshalBinary()

	transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, WriteBufferSize: 256 * 1024}
	return &client{load, &http.Client{Transport: transport, Timeout: time.Minute}, repository, layer, state}, err
}

// call sends a request, and returns the URL in the response's Location header.
func (c *client) call(method string, target *url.URL, contentType string, body []byte, status int) (*url.URL, error) {
	request, err := http.NewRequest(method, target.String(), bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", contentType)
	if c.plan.Token != "" {
		request.Header.Set("Authorization", "Bearer "+c.plan.Token)
	}
	response, err := c.http.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	text, _ := io.ReadAll(response.Body)
	if response.StatusCode != status || response.Header.Get("Warning") != "" {
		return nil, fmt.Errorf("%s %s: %s %s %s", method, target.Path, response.Status, response.Header.Get("Warning"), text)
	}
	return target.Parse(response.Header.Get("Location"))
}

func (c *client) upload(content []byte, digest string) error {
	location, err := c.call("POST", c.repository.JoinPath("blobs/uploads/"), blobType, nil, http.StatusAccepted)
	if err == nil && c.plan.Patch {
		location, err = c.call("PATCH", location, blobType, content, http.StatusAccepted)
		content = nil
	}
	if err != nil {
		return err
	}
	query := location.Query()
	query.Set("digest", digest)
	location.RawQuery = query.Encode()
	_, err = c.call("PUT", location, blobType, content, http.StatusCreated)
	return err
}

func (c *client) uploadNewLayer() (descriptor, error) {
	unique := c.layer[len(c.layer)-uniqueBytes:]
	rand.Read(unique)
	hash := sha256.New()
	if err := hash.(encoding.BinaryUnmarshaler).UnmarshalBinary(c.prefixHash); err != nil {
		return descriptor{}, err
	}
	hash.Write(unique)
	digest := fmt.Sprintf("sha256:%x", hash.Sum(nil))
	return descriptor{layerType, digest, len(c.layer)}, c.upload(c.layer, digest)
}

func (c *client) pushImage() error {
	layers := make([]descriptor, c.plan.Layers)
	digests := make([]string, c.plan.Layers)
	for number := range layers {
		layer, err := c.uploadNewLayer()
		if err != nil {
			return err
		}
		layers[number] = layer
		digests[number] = layer.Digest
	}

	rootfs := map[string]any{"type": "layers", "diff_ids": digests}
	content, _ := json.Marshal(map[string]any{"architecture": "amd64", "os": "linux", "rootfs": rootfs})
	config := descriptor{configType, fmt.Sprintf("sha256:%x", sha256.Sum256(content)), len(content)}
	if err := c.upload(content, config.Digest); err != nil {
		return err
	}

	manifest, _ := json.Marshal(map[string]any{
		"schemaVersion": 2, "mediaType": manifestType, "config": config, "layers": layers,
	})
	tag := config.Digest[len(config.Digest)-16:]
	_, err := c.call("PUT", c.repository.JoinPath("manifests", tag), manifestType, manifest, http.StatusCreated)
	return err
}

// pushUntil repeats pushes until the deadline or the first error, and returns the duration of each in seconds.
func pushUntil(load *plan, number int, deadline time.Time) ([]float64, error) {
	c, err := newClient(load, number)
	var durations []float64
	for started := time.Now(); err == nil && started.Before(deadline); started = time.Now() {
		err = c.pushImage()
		durations = append(durations, time.Since(started).Seconds())
	}
	return durations, err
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
			durations[number], failures[number] = pushUntil(&load, number, deadline)
		}(number)
	}
	clients.Wait()

	var all []float64
	for number, failure := range failures {
		if failure != nil {
			return failure
		}
		all = append(all, durations[number]...)
	}
	return json.NewEncoder(os.Stdout).Encode(map[string]any{"seconds": time.Since(started).Seconds(), "durations": all})
}

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
