//! A node has its own signing key and every token that it ever saw. That does not let it act as a user.

use futures::StreamExt;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use unibus_broker_core::service::Caller;
use unibus_proto::v1::*;

use crate::cluster::{CLUSTER, Cluster, User, claims, identity, sign_key};
use crate::simulation::simulate;

const TRIES: usize = 10_000;

/// The knowledge of a node that attacks its users.
struct Forger {
    /// The victim, with the token that the node saw.
    victim: User,
    /// An accomplice, who has signed in honestly.
    accomplice: User,
    claims: TokenClaims,
}

impl Forger {
    /// One of seven ways to impersonate the victim.
    fn forge(&self, way: usize, random: &mut StdRng) -> Vec<u8> {
        let (node, own_device) = (sign_key(1), &self.accomplice.identity.device_key);
        let mut later = self.claims.clone();
        later.expires_ms += random.random_range(1..600_000);
        later.nonce = random.random::<[u8; 32]>().to_vec().into();
        let genuine = |user: &User| Token::decode(user.token.clone()).unwrap().claims.unwrap();
        let claims = match way {
            // The device's signature is missing, made by another device, or made up.
            0 => Signed::sign(CLUSTER, &later, &[&node]),
            1 => Signed::sign(CLUSTER, &later, &[own_device, &node]),
            2 => {
                let mut signed = Signed::sign(CLUSTER, &later, &[own_device, &node]);
                signed.signatures[0].public_key = genuine(&self.victim).signatures[0].public_key.clone();
                signed
            }
            // The device's signature is the victim's, over other claims.
            3 => {
                let mut signed = Signed::sign(CLUSTER, &later, &[&node]);
                signed.signatures.insert(0, genuine(&self.victim).signatures[0].clone());
                signed
            }
            // The accomplice claims the victim's name, with and without the victim's device.
            4 => {
                let named = TokenClaims { user: self.claims.user.clone(), ..self.claims_of(&self.accomplice) };
                Signed::sign(CLUSTER, &named, &[own_device, &node])
            }
            // The countersigning node is not in the cluster.
            5 => {
                let elsewhere = TokenClaims { node_id: 9, ..later };
                Signed::sign(CLUSTER, &elsewhere, &[own_device, &sign_key(9)])
            }
            _ => {
                let mut token = self.victim.token.to_vec();
                let bit = random.random_range(0..token.len() * 8);
                token[bit / 8] ^= 1 << (bit % 8);
                return token;
            }
        };
        Token { claims: Some(claims) }.encode_to_vec()
    }

    fn claims_of(&self, user: &User) -> TokenClaims {
        let token = Token::decode(user.token.clone()).unwrap();
        token.claims.unwrap().decode_unverified().unwrap()
    }
}

#[test]
fn no_node_signs_in_as_one_of_its_users() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let service = cluster.service(1);
        let (victim, accomplice) = (cluster.user("alice", 1).await, cluster.user("mallory", 1).await);
        let claims = claims(&service, &identity("alice"));
        let forger = Forger { victim, accomplice, claims };
        let mut random = StdRng::seed_from_u64(4);
        let forged: Vec<_> = (0..TRIES).map(|number| (number % 7, forger.forge(number % 7, &mut random))).collect();
        let tried = forged.into_iter().map(|(way, token)| {
            let service = &service;
            async move { (way, service.authenticate(&token).await) }
        });
        let answers: Vec<(usize, Result<Caller, _>)> =
            futures::stream::iter(tried).buffer_unordered(64).collect().await;
        assert_eq!(answers.len(), TRIES);
        let accepted: Vec<_> = answers.iter().filter(|(_, answer)| answer.is_ok()).map(|(way, _)| way).collect();
        assert!(accepted.is_empty(), "{} of {TRIES} forged tokens were accepted: ways {accepted:?}", accepted.len());
        service.authenticate(&forger.victim.token).await.expect("the real one is good");
    });
}
