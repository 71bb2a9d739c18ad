package e2e

import (
	"bytes"
	"testing"

	v1 "unibus/v1"
)

func TestRanksOrderValuesByBasisAndThenBySignature(t *testing.T) {
	rank := func(basis uint64, signature byte) Rank {
		return RankOf(&v1.StateContent{Terms: &v1.StateTerms{Basis: basis}, Signature: bytes.Repeat([]byte{signature}, 64)})
	}
	ascending := []Rank{"", rank(9, 1), rank(9, 0xff), RankAfter(9), rank(10, 0), rank(16, 0)}
	for i := 1; i < len(ascending); i++ {
		if ascending[i-1] >= ascending[i] {
			t.Errorf("%q is not below %q", ascending[i-1], ascending[i])
		}
	}
}
