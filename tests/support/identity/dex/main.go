// Runs the server of Dex with storage in memory, one client, and a connector that signs in one user without a password.
// The command cmd/dex of this version needs old storage libraries, and the module does not record their versions.
//
// Usage: dex ADDRESS WEB_DIRECTORY REDIRECT_URI
package main

import (
	"context"
	"net/http"
	"os"

	"github.com/dexidp/dex/server"
	"github.com/dexidp/dex/storage"
	"github.com/dexidp/dex/storage/memory"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/sirupsen/logrus"
)

func main() {
	address, webDirectory, redirectURI := os.Args[1], os.Args[2], os.Args[3]
	logger := logrus.New()

	client := storage.Client{ID: "meridian", Secret: "secret", RedirectURIs: []string{redirectURI}}
	connector := storage.Connector{ID: "mock", Type: "mockCallback", Name: "Mock"}
	store := storage.WithStaticClients(memory.New(logger), []storage.Client{client})
	store = storage.WithStaticConnectors(store, []storage.Connector{connector})

	handler, err := server.NewServer(context.Background(), server.Config{
		Issuer:             "http://" + address,
		Storage:            store,
		SkipApprovalScreen: true,
		Logger:             logger,
		Web:                server.WebConfig{Dir: webDirectory},
		PrometheusRegistry: prometheus.NewRegistry(),
	})
	if err != nil {
		logger.Fatal(err)
	}
	logger.Fatal(http.ListenAndServe(address, handler))
}
