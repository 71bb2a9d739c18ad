package unibus

import (
	"testing"

	v1 "unibus/v1"
)

func TestAddingAMemberFetchesNoOtherMemberAndRepeatsNoKeyring(t *testing.T) {
	ctx := limited(t)
	bob, carol := newUser("bob"), newUser("carol")
	room := ok(connect(t).EnsureRoom(ctx, unique("growth.r"), ShareHistory()))
	ok(room.Publish(ctx, []byte("first")))
	done(room.AddMember(ctx, carol.name, RoleMember))
	done(room.AddMember(ctx, bob.name, RoleMember))
	done(room.RemoveMember(ctx, bob.name))
	ok(room.Publish(ctx, []byte("meanwhile")))

	traffic := &relay{}
	done(ok(connect(t, traffic.option()).Room(ctx, room.Subject())).AddMember(ctx, bob.name, RoleMember))

	answers := traffic.recorded()
	audience := answers[v1.KeyringService_GetAudience_FullMethodName].(*v1.GetAudienceResponse)
	same(t, "members fetched", len(audience.Members), 1)
	keyrings := answers[v1.KeyringService_ListKeyrings_FullMethodName].(*v1.ListKeyringsResponse)
	same(t, "keyrings fetched", len(keyrings.Keyrings), 1)
	read := bob.ctl("sub", room.Subject(), "--from", "earliest", "--until-end", "--raw")
	same(t, "bob reads", read, "firstmeanwhile")
}
