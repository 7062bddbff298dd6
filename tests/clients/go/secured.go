package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"os"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

func words(variable, otherwise string) []string {
	if said := os.Getenv(variable); said != "" {
		return strings.Fields(said)
	}
	return strings.Fields(otherwise)
}

// secured returns the bootstrap option, plus TLS and SASL options if SASL_MECHANISM is set.
func secured(bootstrap string) []kgo.Opt {
	options := []kgo.Opt{kgo.SeedBrokers(bootstrap)}
	user, password := os.Getenv("SASL_USER"), os.Getenv("SASL_PASSWORD")
	var mechanism sasl.Mechanism
	switch os.Getenv("SASL_MECHANISM") {
	case "":
		return options
	case "PLAIN":
		mechanism = plain.Auth{User: user, Pass: password}.AsMechanism()
	case "SCRAM-SHA-256":
		mechanism = scram.Auth{User: user, Pass: password}.AsSha256Mechanism()
	case "SCRAM-SHA-512":
		mechanism = scram.Auth{User: user, Pass: password}.AsSha512Mechanism()
	case "OAUTHBEARER":
		mechanism = oauth.Oauth(func(context.Context) (oauth.Auth, error) {
			return oauth.Auth{Token: os.Getenv("SASL_TOKEN")}, nil
		})
	}
	pem, err := os.ReadFile(os.Getenv("SSL_CA"))
	if err != nil {
		panic(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	return append(options, kgo.SASL(mechanism), kgo.DialTLSConfig(&tls.Config{RootCAs: roots}))
}
