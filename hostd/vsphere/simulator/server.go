// HTTPS: certificates, sessions, injected faults and the datastores' files.

package main

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"path"
	"regexp"
	"strings"
	"time"

	"github.com/vmware/govmomi/simulator"
	"github.com/vmware/govmomi/vim25/soap"
	"github.com/vmware/govmomi/vim25/types"
)

var (
	certificate *tls.Certificate
	connections = map[net.Conn]bool{}
	// When the bandwidth limit allows the next byte.
	linkFree time.Time
	extent   = regexp.MustCompile(`-(flat|delta|sesparse)\.vmdk$`)
)

func renewCertificate() {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(err)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		DNSNames:     []string{"vsphere.test"},
		NotBefore:    time.Now(),
		NotAfter:     time.Now().AddDate(1, 0, 0),
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	check(err)
	certificate = &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}

func fingerprint() string {
	return fmt.Sprintf("%x", sha256.Sum256(certificate.Certificate[0]))
}

func closeConnections() {
	for connection := range connections {
		connection.Close()
	}
}

func trackConnection(connection net.Conn, state http.ConnState) {
	lock.Lock()
	defer lock.Unlock()
	tcp := connection.(*tls.Conn).NetConn()
	switch state {
	case http.StateNew:
		stats.Connections++
		connections[tcp] = true
		if faults.Outage {
			tcp.Close()
		}
	case http.StateClosed:
		delete(connections, tcp)
	}
}

// serve returns the port.
func serve(service *simulator.Service) int {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	config := &tls.Config{
		// As in vSphere before 8.0 Update 3.
		MaxVersion:             tls.VersionTLS12,
		SessionTicketsDisabled: true,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
			lock.Lock()
			defer lock.Unlock()
			return certificate, nil
		},
	}
	handle := func(w http.ResponseWriter, r *http.Request) {
		switch {
		case throttled():
			http.Error(w, "Service Unavailable", http.StatusServiceUnavailable)
		case r.URL.Path == "/sdk":
			serveSOAP(service, w, r)
		case strings.HasPrefix(r.URL.Path, "/folder/"):
			serveFile(w, r)
		default:
			http.NotFound(w, r)
		}
	}
	server := &http.Server{Handler: http.HandlerFunc(handle), ConnState: trackConnection}
	go func() { check(server.Serve(tls.NewListener(listener, config))) }()
	return listener.Addr().(*net.TCPAddr).Port
}

func throttled() bool {
	lock.Lock()
	defer lock.Unlock()
	if faults.Throttle == 0 {
		return false
	}
	faults.Throttle--
	return true
}

// session returns the request's session, or "" if it has no valid one.
func session(r *http.Request) string {
	if cookie, err := r.Cookie(soap.SessionCookieName); err == nil && sessions[cookie.Value] {
		return cookie.Value
	}
	return ""
}

// recorder holds a reply back, so that a slow client does not hold the lock.
type recorder struct {
	http.ResponseWriter
	body bytes.Buffer
}

func (r *recorder) Write(data []byte) (int, error) { return r.body.Write(data) }

func serveSOAP(service *simulator.Service, w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	method, err := simulator.UnmarshalBody(types.TypeFunc(), body)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	r.Body = io.NopCloser(bytes.NewReader(body))
	w.Header().Set("Content-Type", "text/xml; charset=utf-8")
	reply := &recorder{ResponseWriter: w}
	func() {
		lock.Lock()
		defer lock.Unlock()
		stats.Calls++
		called[method.Name] = true
		if session(r) == "" {
			r.Header.Del("Cookie")
		}
		switch method.Name {
		case "Login":
			stats.Logins++
			if faults.RejectLogins {
				r.Body = io.NopCloser(bytes.NewReader(
					bytes.Replace(body, []byte("</password>"), []byte("x</password>"), 1)))
			}
		case "Logout":
			delete(sessions, session(r))
		}
		service.ServeSDK(reply, r)
		for _, cookie := range (&http.Response{Header: w.Header()}).Cookies() {
			sessions[cookie.Value] = true
		}
	}()
	w.Write(reply.body.Bytes())
}

// admitFile returns the status of a request for a file, whose name starts with its datastore.
func admitFile(r *http.Request, name string) int {
	lock.Lock()
	defer lock.Unlock()
	stats.FileRequests++
	givenUser, givenPassword, _ := r.BasicAuth()
	hasPassword := givenUser == *user && givenPassword == *password && !faults.RejectLogins
	owner := owners[path.Dir(name)]
	inUse := owner != nil && owner.isOn() && !faults.NoLocks
	switch {
	case session(r) == "" && !hasPassword:
		return http.StatusUnauthorized
	case faults.DenyFiles:
		return http.StatusForbidden
	case faults.FailFiles:
		return http.StatusInternalServerError
	case r.Method != http.MethodGet && r.Method != http.MethodHead:
		return http.StatusMethodNotAllowed
	case r.URL.Query().Get("dcPath") != datacenter.Name:
		return http.StatusNotFound
	case datastores[r.URL.Query().Get("dsName")] == nil:
		return http.StatusNotFound
	case extent.MatchString(name) && (inUse || faults.LockFiles):
		return http.StatusInternalServerError
	}
	return http.StatusOK
}

func currentFaults() Faults {
	lock.Lock()
	defer lock.Unlock()
	return faults
}

func serveFile(w http.ResponseWriter, r *http.Request) {
	name := r.URL.Query().Get("dsName") + path.Clean(strings.TrimPrefix(r.URL.Path, "/folder"))
	time.Sleep(time.Duration(currentFaults().ReadDelayMs) * time.Millisecond)
	readsExtent := r.Method == http.MethodGet && extent.MatchString(name)
	for readsExtent && currentFaults().HoldReads && r.Context().Err() == nil {
		time.Sleep(10 * time.Millisecond)
	}
	if status := admitFile(r, name); status != http.StatusOK {
		http.Error(w, http.StatusText(status), status)
		return
	}
	file, err := os.Open(path.Join(*root, name))
	if err != nil {
		http.NotFound(w, r)
		return
	}
	defer file.Close()
	w.Header().Set("Content-Type", "application/octet-stream")
	http.ServeContent(pacer{w}, r, "", time.Time{}, file)
}

// pacer counts the bytes of files, and applies the bandwidth limit.
type pacer struct{ http.ResponseWriter }

func (p pacer) Write(data []byte) (int, error) {
	lock.Lock()
	stats.FileBytes += len(data)
	var wait time.Duration
	if rate := faults.BytesPerSecond; rate > 0 {
		if now := time.Now(); linkFree.Before(now) {
			linkFree = now
		}
		wait = time.Until(linkFree)
		linkFree = linkFree.Add(time.Duration(int64(len(data)) * int64(time.Second) / rate))
	}
	lock.Unlock()
	time.Sleep(wait)
	return p.ResponseWriter.Write(data)
}
