// Package stubs checks the generated package v1. Its tests are not in v1, because generate replaces that directory.
package stubs

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	_ "unibus/v1"
)

const (
	repository = "../../../.."
	apiPackage = "unibus.v1"
	remedy     = "run client/go/generate"
)

func TestTheStubsAreCurrent(t *testing.T) {
	expected := apiFiles(t)

	protoregistry.GlobalFiles.RangeFilesByPackage(apiPackage, func(stub protoreflect.FileDescriptor) bool {
		found := protodesc.ToFileDescriptorProto(stub)
		if file, exists := expected[stub.Path()]; !exists {
			t.Errorf("v1 has stubs for %s, which the API lacks; %s", stub.Path(), remedy)
		} else if !proto.Equal(found, file) {
			foundLine, expectedLine := firstDifference(found, file)
			t.Errorf("the stubs for %s are outdated: found `%s`, expected `%s`; %s",
				stub.Path(), foundLine, expectedLine, remedy)
		}
		delete(expected, stub.Path())
		return true
	})
	for path := range expected {
		t.Errorf("v1 has no stubs for %s; %s", path, remedy)
	}
}

// apiFiles returns the descriptors that the nodes serve, by path. Like those in stubs, they have no comments.
func apiFiles(t *testing.T) map[string]*descriptorpb.FileDescriptorProto {
	// Within the repository, missing descriptors are a failure, so that moving them does not turn this test off.
	if _, err := os.Stat(filepath.Join(repository, "client/go/generate")); errors.Is(err, fs.ErrNotExist) {
		t.Skip("the module is outside the unibus repository, which has the descriptors of the API")
	}
	encoded, err := os.ReadFile(filepath.Join(repository, "proto/src/generated/api.binpb"))
	if err != nil {
		t.Fatal(err)
	}
	var set descriptorpb.FileDescriptorSet
	if err := proto.Unmarshal(encoded, &set); err != nil {
		t.Fatal(err)
	}

	files := map[string]*descriptorpb.FileDescriptorProto{}
	for _, file := range set.File {
		if file.GetPackage() == apiPackage {
			file.SourceCodeInfo = nil
			files[file.GetName()] = file
		}
	}
	return files
}

// firstDifference returns the first lines in which the text forms of two messages differ.
func firstDifference(a, b proto.Message) (string, string) {
	linesA := strings.Split(prototext.Format(a), "\n")
	linesB := strings.Split(prototext.Format(b), "\n")
	for i := range min(len(linesA), len(linesB)) {
		if linesA[i] != linesB[i] {
			return strings.TrimSpace(linesA[i]), strings.TrimSpace(linesB[i])
		}
	}
	return "", ""
}
