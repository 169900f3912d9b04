// Verifies a ledger with Go's own transparency log packages, which share no code with the server.
package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"golang.org/x/mod/sumdb/note"
	"golang.org/x/mod/sumdb/tlog"
)

const writers = 16

var (
	base   = os.Getenv("STRIA_ENDPOINT") + "/-/ledger/go-sumdb"
	client = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: writers}, Timeout: time.Minute}
)

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal("FAILED ", err)
	}
}

func require(condition bool, format string, arguments ...any) {
	if !condition {
		log.Fatalf("FAILED "+format, arguments...)
	}
}

// call signs writes. The ledger is public, so reads need no credentials.
func call(method, path, body string) []byte {
	request := must(http.NewRequest(method, base+path, strings.NewReader(body)))
	if method != "GET" {
		digest := sha256.Sum256([]byte(body))
		hash := hex.EncodeToString(digest[:])
		request.Header.Set("x-amz-content-sha256", hash)
		key := aws.Credentials{AccessKeyID: os.Getenv("AWS_ACCESS_KEY_ID"), SecretAccessKey: os.Getenv("AWS_SECRET_ACCESS_KEY")}
		check(v4.NewSigner().SignHTTP(context.Background(), key, request, hash, "s3", "us-east-1", time.Now()))
	}
	response := must(client.Do(request))
	defer response.Body.Close()
	content := must(io.ReadAll(response.Body))
	require(response.StatusCode == 200, "%s %s: %d %s", method, path, response.StatusCode, content)
	return content
}

type reply struct {
	Vkey, Origin, Leaf, Checkpoint string
	Index                          int64
	Proof                          []tlog.Hash
}

func callJSON(method, path, body string) (parsed reply) {
	check(json.Unmarshal(call(method, path, body), &parsed))
	return parsed
}

// parallel runs work(0) to work(count-1).
func parallel(count int64, work func(int64)) {
	var group sync.WaitGroup
	for first := range int64(writers) {
		group.Go(func() {
			for n := first; n < count; n += writers {
				work(n)
			}
		})
	}
	group.Wait()
}

// ledger is the tree that Go computes from the acknowledged writes.
type ledger struct {
	verifier     note.Verifier
	keys, leaves []string
	stored       []tlog.Hash
}

func (l *ledger) ReadHashes(indexes []int64) (hashes []tlog.Hash, _ error) {
	for _, index := range indexes {
		hashes = append(hashes, l.stored[index])
	}
	return hashes, nil
}

func fill(size int64) *ledger {
	created := callJSON("PUT", "?public=true", "")
	l := &ledger{verifier: must(note.NewVerifier(created.Vkey)), keys: make([]string, size), leaves: make([]string, size)}
	parallel(size, func(n int64) {
		key, value := fmt.Sprintf("key-%d", n), fmt.Sprintf("value %d", n)
		entry := callJSON("PUT", "/"+key, value)
		prefix := fmt.Sprintf("stria-ledger/v1 put %s %d %x ", key, len(value), sha256.Sum256([]byte(value)))
		require(strings.HasPrefix(entry.Leaf, prefix), "the leaf of %s is %q", key, entry.Leaf)
		l.keys[entry.Index], l.leaves[entry.Index] = key, entry.Leaf
	})
	for index, leaf := range l.leaves {
		l.stored = append(l.stored, must(tlog.StoredHashes(int64(index), []byte(leaf), l))...)
	}
	return l
}

// root checks that a checkpoint is signed and has Go's root for this size, and returns that root.
func (l *ledger) root(checkpoint string, size int64) tlog.Hash {
	opened, root := must(note.Open([]byte(checkpoint), note.VerifierList(l.verifier))), must(tlog.TreeHash(size, l))
	require(opened.Text == fmt.Sprintf("%s\n%d\n%s\n", l.verifier.Name(), size, root), "checkpoint %q", opened.Text)
	return root
}

// checkProofs checks the inclusion of one entry, and the consistency of the tree that ends with it.
func (l *ledger) checkProofs(index, size int64) {
	inclusion := callJSON("GET", fmt.Sprintf("/verify/%s?size=%d", l.keys[index], size), "")
	root := l.root(inclusion.Checkpoint, size)
	check(tlog.CheckRecord(inclusion.Proof, size, root, index, tlog.RecordHash([]byte(l.leaves[index]))))
	consistency := callJSON("GET", fmt.Sprintf("/consistency?from=%d&to=%d", index+1, size), "")
	check(tlog.CheckTree(consistency.Proof, size, root, index+1, must(tlog.TreeHash(index+1, l))))
}

func (l *ledger) checkProofFile(index, size int64) {
	expected := "c2sp.org/tlog-proof@v1\nextra " + base64.StdEncoding.EncodeToString([]byte(l.leaves[index])) +
		"\nindex " + strconv.FormatInt(index, 10) + "\n"
	for _, hash := range must(tlog.ProveRecord(size, index, l)) {
		expected += hash.String() + "\n"
	}
	checkpoint, found := strings.CutPrefix(string(call("GET", "/verify/"+l.keys[index]+"?format=tlog-proof", "")), expected+"\n")
	require(found, "the proof file of entry %d", index)
	l.root(checkpoint, size)
}

func (l *ledger) checkTiles(size int64) int {
	tiles := tlog.NewTiles(8, 0, size)
	for _, tile := range tiles {
		// Go's own log has the height of its tiles in their paths.
		path := strings.TrimPrefix(tile.Path(), "tile/8/")
		require(bytes.Equal(call("GET", "/tile/"+path, ""), must(tlog.ReadTileData(tile, l))), "tile %s", path)
		if index, isLeaves := strings.CutPrefix(path, "0/"); isLeaves {
			var bundle []byte
			for _, leaf := range l.leaves[tile.N*256:][:tile.W] {
				bundle = append(binary.BigEndian.AppendUint16(bundle, uint16(len(leaf))), leaf...)
			}
			require(bytes.Equal(call("GET", "/tile/entries/"+index, ""), bundle), "bundle %s", index)
		}
	}
	return len(tiles)
}

func main() {
	size, exhaustive := int64(70_000), int64(600)
	if os.Getenv("STRIA_CLIENTS_QUICK") == "1" {
		size, exhaustive = 1_000, 30
	}
	l := fill(size)
	l.root(string(call("GET", "/checkpoint", "")), size)
	for tree := int64(1); tree <= exhaustive; tree++ {
		parallel(tree, func(index int64) { l.checkProofs(index, tree) })
	}
	parallel(size/97, func(n int64) {
		l.checkProofs(size-1-n*97, size)
		l.checkProofFile(n*97, size)
	})
	tiles := l.checkTiles(size)
	info, _ := debug.ReadBuildInfo()
	for _, module := range info.Deps {
		if module.Path == "golang.org/x/mod" {
			fmt.Printf("RESULT %s|a ledger's signed checkpoints, all inclusion and consistency proofs for sizes 1 to %d, "+
				"and all %d tiles and a sample of proofs at %d entries\n", module.Version, exhaustive, tiles, size)
		}
	}
}
