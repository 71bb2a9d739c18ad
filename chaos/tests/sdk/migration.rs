//! The beginning of the access log in a cluster whose root and certificates are from version 0.4.

use std::time::Duration;

use unibus_broker_core::service::Caller;
use unibus_host::files::{Identity, Root};
use unibus_proto::ended::KeyId;
use unibus_proto::id::GroupId;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{CertificatePut, KeyEndPut};
use unibus_proto::v1::{self, KeyEndExtent, Right, Signed, UserCertificate, UserRole};
use unibus_raft_store::env::sleep;
use unibus_sim::platform::SimPlatform;
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::grpc::Listeners;

use crate::cluster::{self, CLUSTER, Cluster, User, fingerprint, give, unique};
use crate::founding::{ADDRESS, program, recovery, rooted};
use crate::root::{Bus, PLAINTEXT, assert_uncertified, publish, subject};
use crate::serve;
use crate::simulation::{now_ms, simulate};

/// One node with a root, the certified admin alice, and the certified services billing and bob. Bob may create `a.>`, and
/// has created `a.own` and `b.foreign`.
struct OldSite {
    cluster: Cluster,
    platform: SimPlatform,
}

fn certificate_of(identity: &Identity) -> UserCertificate {
    UserCertificate { user: identity.handle.to_string(), key_fingerprint: fingerprint(identity), ..Default::default() }
}

impl OldSite {
    async fn start() -> Self {
        let cluster = Cluster::start(1).await;
        let platform = serve(&cluster.hosts, &cluster.nodes[0], ADDRESS, &Listeners::default());
        let site = Self { cluster, platform };
        for admin in [recovery(), rooted("alice")] {
            site.register(&admin, UserRole::Admin).await;
            let is_spare_admin = admin.handle == recovery().handle;
            site.certify(UserCertificate { is_admin: true, is_spare_admin, ..certificate_of(&admin) }).await;
        }
        site.register(&rooted("billing"), UserRole::Member).await;
        site.certify(certificate_of(&rooted("billing"))).await;
        give(&site.cluster, "billing", ">", &[Right::Publish]).await;

        let bob = site.register(&rooted("bob"), UserRole::Member).await;
        give(&site.cluster, "bob", "a.>", &[Right::Create]).await;
        site.certify(UserCertificate { creates: vec!["a.>".into()], ..certificate_of(&bob.identity) }).await;
        for room in ["a.own", "b.foreign"] {
            bob.create_with(room, PLAINTEXT).await;
        }
        site
    }

    async fn register(&self, identity: &Identity, role: UserRole) -> User {
        self.cluster.service(1).add_user(&Caller::Local, cluster::add_user(identity, role)).await.unwrap();
        User::sign_in(self.cluster.service(1), identity.clone()).await.unwrap()
    }

    async fn propose(&self, command: Command) {
        self.cluster.service(1).shards().propose_and_see(GroupId::META, command).await.unwrap();
    }

    async fn certify(&self, certificate: UserCertificate) {
        let root = recovery();
        let certificate = UserCertificate { root: fingerprint(&root), created_ms: now_ms(), ..certificate };
        let certificate = Some(Signed::sign(CLUSTER, &certificate, &[&root.device_key]));
        self.propose(Command::CertificatePut(CertificatePut {
            request_id: unique(16),
            link: Some(v1::CertificateLink { certificate, issuer: Some(root.actor_proof(CLUSTER)) }),
            actor: root.handle.to_string(),
            ..CertificatePut::default()
        }))
        .await;
    }

    async fn revoke(&self, name: &str) {
        let request = v1::RevokeUserRequest { request_id: unique(16), handle: name.into() };
        self.cluster.service(1).revoke_user(&Caller::Local, request).await.unwrap();
    }

    async fn end_access(&self, kept: UserCertificate) {
        sleep::<SimEnv>(Duration::from_secs(1)).await;
        let root = recovery();
        let end = v1::KeyEnd {
            user: kept.user.clone(),
            key_id: KeyId::of(&kept.key_fingerprint).to_bytes(),
            extent: KeyEndExtent::Access.into(),
            created_ms: now_ms(),
            root: fingerprint(&root),
            kept: Some(kept),
        };
        let end = Some(Signed::sign(CLUSTER, &end, &[&root.device_key]));
        let proof = Some(v1::KeyEndProof { end, issuer: Some(root.actor_proof(CLUSTER)), path: None });
        let actor = root.handle.to_string();
        self.propose(Command::KeyEndPut(KeyEndPut { request_id: unique(16), proof, actor, ..KeyEndPut::default() }))
            .await;
    }

    fn program(&self, name: &str) -> Bus {
        program(&self.platform, rooted(name))
    }
}

#[test]
fn a_certified_admin_begins_the_log_unasked_and_may_leave_afterwards() {
    simulate(async {
        let site = OldSite::start().await;
        let service = site.program("billing");
        assert_uncertified(publish(&service, "a.own").await, "unibusctl trust init");

        let alice = site.program("alice");
        assert_eq!(alice.client().spare_admin().await.unwrap(), Some(recovery().handle));

        assert_eq!(alice.client().list_unsigned_users().await.unwrap(), []);
        publish(&service, "a.own").await.unwrap();
        assert_uncertified(publish(&service, "b.foreign").await, "trust room b.foreign");

        let root = program(&site.platform, recovery().with_root(Some(Root::of(&recovery()))));
        root.client().revoke_user(&alice.identity().handle).await.unwrap();
        for service in [service, site.program("billing")] {
            service.client().access_log().await.unwrap();
            publish(&service, "a.own").await.unwrap();
        }
    });
}

#[test]
fn uncertified_and_unended_users_need_trust_init_and_rooms_keep_their_standing() {
    simulate(async {
        let site = OldSite::start().await;
        site.register(&rooted("eve"), UserRole::Member).await;
        site.revoke("bob").await;
        let alice = site.program("alice");
        let admin = alice.client();
        assert_uncertified(admin.check_can_certify("test").await, "unibusctl trust init");

        assert!(admin.migrate_certificates().await.unwrap());

        assert!(!admin.migrate_certificates().await.unwrap());
        let unsigned = admin.list_unsigned_users().await.unwrap();
        assert_eq!(unsigned.iter().map(|user| user.handle.as_str()).collect::<Vec<_>>(), ["eve"]);
        assert!(admin.access_log().await.unwrap().user("bob").unwrap().is_revoked);
        publish(&site.program("billing"), "a.own").await.unwrap();
        assert!(!admin.creation_of(&subject("b.foreign")).await.unwrap().is_entitled);
    });
}

#[test]
fn an_ended_user_keeps_certified_rooms_and_gets_the_kept_rights_back() {
    simulate(async {
        let site = OldSite::start().await;
        let bob = certificate_of(&rooted("bob"));
        let hash = site.program("billing").client().creation_of(&subject("a.own")).await.unwrap().hash;
        let creates = vec!["a.own".into()];
        site.certify(UserCertificate { key_fingerprint: hash.to_vec().into(), creates, ..bob.clone() }).await;
        site.revoke("bob").await;
        site.end_access(UserCertificate { creates: vec!["a.>".into()], ..bob }).await;
        let alice = site.program("alice");
        let name = rooted("bob").handle;
        let key = Root::of(&rooted("bob")).0;

        assert_eq!(alice.client().certified(&name, key).await.unwrap(), None);
        publish(&site.program("billing"), "a.own").await.unwrap();

        alice.client().reinstate_user(&name).await.unwrap();
        assert_eq!(alice.client().certified(&name, key).await.unwrap().unwrap().creates, ["a.>".parse().unwrap()]);
    });
}

#[test]
fn a_revoked_key_without_any_certificate_is_reinstated_only_once_it_is_compared() {
    simulate(async {
        let site = OldSite::start().await;
        let eve = site.register(&rooted("eve"), UserRole::Member).await.identity;
        site.revoke("eve").await;
        let alice = site.program("alice");

        assert_uncertified(alice.client().reinstate_user(&eve.handle).await, "device verify");

        alice.keys().verify(eve.device_id(), Some(&eve.handle)).await.unwrap();
        alice.client().reinstate_user(&eve.handle).await.unwrap();
    });
}

#[test]
fn names_that_share_a_key_do_not_keep_the_log_from_beginning() {
    simulate(async {
        let site = OldSite::start().await;
        for name in ["active-twin", "a-revoked-twin"] {
            let mut twin = rooted("bob");
            twin.handle = name.parse().unwrap();
            site.cluster.service(1).add_user(&Caller::Local, cluster::add_user(&twin, UserRole::Member)).await.unwrap();
        }
        site.revoke("a-revoked-twin").await;
        let alice = site.program("alice");
        let admin = alice.client();

        assert!(admin.migrate_certificates().await.unwrap());
        admin.sign_users(&admin.list_unsigned_users().await.unwrap()).await.unwrap();

        publish(&site.program("billing"), "a.own").await.unwrap();
        assert_eq!(admin.list_unsigned_users().await.unwrap()[0].handle.as_str(), "active-twin");
    });
}
