package fault

import "testing"

func TestNoUnknownOutcomeInvitesAPlainRetry(t *testing.T) {
	for code, known := range advice {
		if code == Cancelled {
			continue
		}
		if e := Unanswered(New(code, "why")); advice[e.Code].retry != SameID || e.Happened != Unknown {
			t.Errorf("an unanswered request after %s: found %+v", code, *e)
		}
		expected := code
		if known.retry == Safe && code != DiskFull {
			expected = OutcomeUnknown
		}
		if e := Uncertain(New(code, "why")); e.Code != expected || e.Retry == Safe || e.Happened != Unknown {
			t.Errorf("a partial effect before %s: found %+v", code, *e)
		}
	}
}

func TestACancelledCallIsSimplyRepeatedOnlyIfItHadNoEffect(t *testing.T) {
	cancelled := New(Cancelled, "why")
	doubtful := Uncertain(cancelled)
	if doubtful.Remedy != "the call may have taken effect, so check that before you repeat it" {
		t.Errorf("found %v", doubtful)
	}
	if found := Harmless(doubtful); *found != *cancelled {
		t.Errorf("found %v, expected %v", found, cancelled)
	}
}

func TestTheTextOfAnUnknownOutcomeDoesNotDenyTheEffect(t *testing.T) {
	refusal := New(NoLeader, "no quorum; nothing was written to this group's log, so it is safe to retry")
	doubtful := Unanswered(refusal)
	if doubtful.Message != "no quorum (last error: NO_LEADER)" {
		t.Errorf("found %q", doubtful.Message)
	}
	if found := Harmless(doubtful); *found != *refusal {
		t.Errorf("found %v, expected %v", found, refusal)
	}
}

func TestARefusalWithAnUnknownOutcomeIsRepeatedOnlyWithTheSameID(t *testing.T) {
	for _, code := range []Code{Invalid, AlreadyExists, SequenceMismatch} {
		refusal := New(code, "why")
		doubtful := Uncertain(Uncertain(refusal))
		if doubtful.Code != code || doubtful.Retry != SameID || IsTransient(doubtful) {
			t.Errorf("%s: found %+v", code, *doubtful)
		}
		if found := Harmless(doubtful); *found != *refusal {
			t.Errorf("found %+v, expected %+v", *found, *refusal)
		}
	}
}

func TestAnUnknownOutcomeDoesNotPermitAForbiddenRetry(t *testing.T) {
	for _, code := range []Code{OutOfRange, NoLeader, OutcomeUnknown} {
		if e := Uncertain(ForbidRetry(New(code, "why"))); e.Retry != Never || IsTransient(e) {
			t.Errorf("%s: found %+v", code, *e)
		}
	}
}

func TestACallWithoutAnIDIsNeverToldToRepeatIt(t *testing.T) {
	e := WithoutID(Uncertain(New(NoLeader, "why")))
	if e.Retry != Never || e.Happened != Unknown || !IsTransient(e) || Harmless(e).Retry != Safe {
		t.Errorf("found %+v", e)
	}
}
