package backend

import (
	"bytes"
	"context"
	"encoding/hex"
	"encoding/xml"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/smithy-go"
	"github.com/aws/smithy-go/encoding/httpbinding"
	smithyhttp "github.com/aws/smithy-go/transport/http"
)

const (
	// writeBufferSize is the size of a request that is sent in one piece.
	writeBufferSize   = 16 << 10
	maxErrorBodyBytes = 16 << 10
)

// Body is the content of an object, such as a *bytes.Reader. Several stores can read one at the same time.
type Body interface {
	io.ReaderAt
	Size() int64
}

// Put stores data, whose SHA-256 is sum.
func (s *Client) Put(ctx context.Context, name string, data Body, sum [32]byte) error {
	return s.recordFailure(ctx, s.put(ctx, name, data, sum, http.Header{}))
}

// put uses only the signer of the SDK. Each small object takes three of these requests, and the SDK's client would be a
// quarter of the gateway's work for it.
func (s *Client) put(ctx context.Context, name string, data Body, sum [32]byte, header http.Header) error {
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	lent := &revocableBody{data: data}
	defer lent.revoke()
	var body io.Reader = io.NewSectionReader(lent, 0, data.Size())
	if data.Size() < writeBufferSize { // net/http sends the head apart, unless it knows that the body is in memory
		copied := make([]byte, data.Size())
		if _, err := io.ReadFull(body, copied); err != nil {
			return err
		}
		body = bytes.NewReader(copied)
	}
	url := strings.TrimSuffix(s.config.Endpoint, "/") + httpbinding.EscapePath("/"+s.config.Bucket+"/"+name, false)
	request, err := http.NewRequestWithContext(ctx, http.MethodPut, url, body)
	if err != nil {
		return err
	}
	hash := hex.EncodeToString(sum[:])
	request.ContentLength, request.Header, request.GetBody = data.Size(), header, nil
	header.Set("X-Amz-Content-Sha256", hash)
	key := aws.Credentials{AccessKeyID: s.config.AccessKeyID, SecretAccessKey: s.config.SecretAccessKey}
	if err := s.signer.SignHTTP(ctx, key, request, hash, "s3", s.config.signingRegion(), time.Now()); err != nil {
		return err
	}
	response, err := s.transport.RoundTrip(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(io.LimitReader(response.Body, maxErrorBodyBytes))
	if response.StatusCode == http.StatusOK {
		return err
	}
	var refusal smithy.GenericAPIError
	_ = xml.Unmarshal(text, &refusal) // without a code, the status decides
	return fmt.Errorf("PutObject: %w",
		&smithyhttp.ResponseError{Response: &smithyhttp.Response{Response: response}, Err: &refusal})
}

// revocableBody lends a buffer to net/http, which may read a body after its request has returned. By then the
// buffer may hold another object, which this store must never see.
type revocableBody struct {
	mu   sync.Mutex // guards data
	data io.ReaderAt
}

func (l *revocableBody) ReadAt(p []byte, offset int64) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.data.ReadAt(p, offset)
}

func (l *revocableBody) revoke() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.data = bytes.NewReader(nil)
}
