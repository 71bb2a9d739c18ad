//! The peer port over real QUIC on loopback: accepted peers, and the frames that arrive.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use unibus_broker::cluster::peer::quic::{QuicNet, QuicSettings};
use unibus_broker::setup::certs::{Authority, Issued, Validity};
use unibus_broker::setup::tls::Material;
use unibus_proto::id::{ClusterId, NodeId};
use unibus_raft_store::env::{Duplex, FrameRx, FrameTx, Lane, Net, NetError};

const CLUSTER: ClusterId = ClusterId([0x11; 16]);
const PATIENCE: Duration = Duration::from_secs(10);

fn authority(purpose: &str) -> Authority {
    Authority::mint(CLUSTER, purpose, SystemTime::now()).expect("minted")
}

fn leaf() -> Validity {
    Validity::leaf(SystemTime::now())
}

fn material(issued: &Issued, ca: &Authority) -> Material {
    Material {
        chain: vec![CertificateDer::from_pem_slice(issued.cert_pem.as_bytes()).expect("PEM")],
        key: PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).expect("PEM"),
        authorities: vec![CertificateDer::from_pem_slice(ca.issued().cert_pem.as_bytes()).expect("PEM")],
    }
}

fn bind(node: u64, issued: &Issued, ca: &Authority, peers: &[(u64, SocketAddr)]) -> QuicNet {
    let peers: BTreeMap<_, _> = peers.iter().map(|(id, address)| (NodeId(*id), address.to_string())).collect();
    QuicNet::bind(QuicSettings {
        listen: "127.0.0.1:0".parse().expect("an address"),
        cluster: CLUSTER,
        node: NodeId(node),
        peers,
        tls: material(issued, ca),
        groups: 3,
        initial_mtu: Some(16_384),
    })
    .expect("bound")
}

fn peer_cert(ca: &Authority, node: u64) -> Issued {
    ca.issue_peer(CLUSTER, NodeId(node), leaf()).expect("issued")
}

/// Node 1, which knows nodes 2 and 3 at any address.
fn node_one(ca: &Authority) -> (QuicNet, SocketAddr) {
    let nowhere = "127.0.0.1:9".parse().expect("an address");
    let net = bind(1, &peer_cert(ca, 1), ca, &[(2, nowhere), (3, nowhere)]);
    let address = net.local_addr().expect("bound");
    (net, address)
}

/// Opens a stream, sends a frame on it, and returns the answer.
async fn speak(net: &QuicNet, to: u64) -> Result<Bytes, NetError> {
    let (mut tx, mut rx) = net.connect(NodeId(to), Lane::Control).await?;
    tx.send(vec![Bytes::from_static(b"hel"), Bytes::from_static(b"lo")]).await?;
    let answer = tokio::time::timeout(PATIENCE, rx.recv()).await.expect("an answer or an end")?;
    answer.ok_or_else(|| NetError::Closed("no answer".into()))
}

/// Answers each stream with the peer's node id and its first frame.
fn echo(net: QuicNet) {
    tokio::spawn(async move {
        while let Ok((peer, (mut tx, mut rx))) = net.accept().await {
            tokio::spawn(async move {
                while let Ok(Some(frame)) = rx.recv().await {
                    let from = Bytes::from(format!("{peer}:"));
                    if tx.send(vec![from, frame]).await.is_err() {
                        return;
                    }
                }
                tx.finish().await.ok();
            });
        }
    });
}

#[tokio::test]
async fn members_talk_and_are_known_by_their_certificates() {
    let ca = authority("peer");
    let (one, address) = node_one(&ca);
    echo(one);
    for node in [2, 3] {
        let net = bind(node, &peer_cert(&ca, node), &ca, &[(1, address)]);
        assert_eq!(speak(&net, 1).await.expect("answered"), format!("{node}:hello"));
    }
}

#[tokio::test]
async fn large_frames_of_many_streams_arrive_whole() {
    let ca = authority("peer");
    let (one, address) = node_one(&ca);
    echo(one);
    let two = bind(2, &peer_cert(&ca, 2), &ca, &[(1, address)]);
    let streams = (0..8_u8).map(|n| {
        let two = two.clone();
        async move {
            let lane = if n % 2 == 0 { Lane::Log } else { Lane::Bulk };
            let (mut tx, mut rx) = two.connect(NodeId(1), lane).await.expect("opened");
            let body = Bytes::from(vec![n; 3_000_000]);
            tx.send(vec![body.clone()]).await.expect("sent");
            tx.finish().await.expect("finished");
            let answer = rx.recv().await.expect("received").expect("a frame");
            assert_eq!(answer.strip_prefix(b"2:"), Some(&body[..]));
            assert_eq!(rx.recv().await.expect("an end"), None);
        }
    });
    tokio::time::timeout(PATIENCE, futures::future::join_all(streams)).await.expect("in time");
}

#[tokio::test]
async fn p13_authorities_are_exchanged_while_streams_are_open() {
    let (old, new) = (authority("peer"), authority("peer"));
    let (one, address) = node_one(&old);
    echo(one.clone());
    let two = bind(2, &peer_cert(&old, 2), &old, &[(1, address)]);
    let (mut tx, mut rx) = two.connect(NodeId(1), Lane::Log).await.expect("opened");
    let both = |issued: &Issued| {
        let authorities = [&old, &new].map(|ca| material(issued, ca).authorities.remove(0)).into();
        Material { authorities, ..material(issued, &old) }
    };
    // The new authority is trusted before it is used; afterwards it is the only one.
    one.renew(&both(&peer_cert(&old, 1))).expect("trusts both");
    two.renew(&both(&peer_cert(&new, 2))).expect("shows the new one");
    assert_eq!(speak(&two, 1).await.expect("answered"), "2:hello");
    let late = bind(3, &peer_cert(&old, 3), &old, &[(1, address)]);
    assert_eq!(speak(&late, 1).await.expect("both are trusted"), "3:hello");
    one.renew(&material(&peer_cert(&new, 1), &new)).expect("trusts the new one alone");
    let renewed = bind(3, &peer_cert(&new, 3), &new, &[(1, address)]);
    assert_eq!(speak(&renewed, 1).await.expect("answered"), "3:hello");
    let retired = bind(3, &peer_cert(&old, 3), &new, &[(1, address)]);
    speak(&retired, 1).await.expect_err("nothing comes from the old one any more");
    tx.send(vec![Bytes::from_static(b"still open")]).await.expect("sent");
    assert_eq!(rx.recv().await.expect("received").expect("a frame"), "2:still open");
}

/// Passes datagrams on to `dying` until the handshake lacks only its last flight, and to `restarted` from then on.
fn restart_amid_handshake(dying: SocketAddr, restarted: SocketAddr) -> SocketAddr {
    let relay = UdpSocket::bind("127.0.0.1:0").expect("bound");
    let address = relay.local_addr().expect("bound");
    relay.set_nonblocking(true).expect("a socket");
    let relay = tokio::net::UdpSocket::from_std(relay).expect("a socket");
    tokio::spawn(async move {
        let (mut buffer, mut client, mut from_client) = (vec![0; 65_536], None, 0);
        while let Ok((length, from)) = relay.recv_from(&mut buffer).await {
            let is_restarted = from_client >= 2;
            let to = if from == restarted || (from == dying && !is_restarted) {
                client.expect("the client speaks first")
            } else if from == dying {
                continue;
            } else {
                client = Some(from);
                from_client += 1;
                if from_client >= 2 { restarted } else { dying }
            };
            relay.send_to(&buffer[..length], to).await.expect("sent on loopback");
        }
    });
    address
}

/// A restarted peer resets the connections that it does not know, but ignores the rest of a handshake.
#[tokio::test]
async fn a_peer_that_was_restarted_amid_a_handshake_is_reached() {
    reach_restarted_peer_within(PATIENCE).await;
}

#[tokio::test]
#[ignore = "measures wall-clock time"]
async fn wall_clock_a_peer_that_was_restarted_amid_a_handshake_is_reached_before_the_idle_timeout() {
    reach_restarted_peer_within(Duration::from_secs(5)).await;
}

async fn reach_restarted_peer_within(limit: Duration) {
    let ca = authority("peer");
    let ((dying, dying_at), (restarted, restarted_at)) = (node_one(&ca), node_one(&ca));
    echo(dying);
    echo(restarted);
    let two = bind(2, &peer_cert(&ca, 2), &ca, &[(1, restart_amid_handshake(dying_at, restarted_at))]);
    let answered = async {
        loop {
            if let Ok(answer) = speak(&two, 1).await {
                return answer;
            }
        }
    };
    let answer = tokio::time::timeout(limit, answered).await;
    assert_eq!(answer.expect("reached in time"), "2:hello");
}

#[tokio::test]
async fn a_dropped_stream_is_no_end() {
    let ca = authority("peer");
    let (one, address) = node_one(&ca);
    let two = bind(2, &peer_cert(&ca, 2), &ca, &[(1, address)]);
    let (mut tx, _rx) = two.connect(NodeId(1), Lane::Log).await.expect("opened");
    tx.send(vec![Bytes::from_static(b"first")]).await.expect("sent");
    let (_, (_tx, mut rx)) = one.accept().await.expect("accepted");
    assert_eq!(rx.recv().await.expect("received"), Some(Bytes::from_static(b"first")));
    drop(tx);
    let end = tokio::time::timeout(PATIENCE, rx.recv()).await.expect("an end");
    assert!(matches!(end, Err(NetError::Closed(_))), "{end:?}");
}

/// More streams than a guest has: as many as three groups need.
#[tokio::test]
async fn a_member_opens_many_streams() {
    let ca = authority("peer");
    let (one, address) = node_one(&ca);
    echo(one);
    let two = bind(2, &peer_cert(&ca, 2), &ca, &[(1, address)]);
    let mut open = Vec::new();
    for _ in 0..80 {
        let opened = tokio::time::timeout(PATIENCE, two.connect(NodeId(1), Lane::Control)).await;
        let (mut tx, mut rx) = opened.expect("not held back").expect("opened");
        tx.send(vec![Bytes::from_static(b"one more")]).await.expect("sent");
        assert_eq!(rx.recv().await.expect("received").expect("a frame"), "2:one more");
        open.push((tx, rx));
    }
}

/// A guest may ask to be admitted; the acceptor of its few streams ensures that it does nothing else.
#[tokio::test]
async fn a_node_that_is_no_member_is_a_guest_with_few_streams() {
    let ca = authority("peer");
    let (one, address) = node_one(&ca);
    echo(one.clone());
    let nine = bind(9, &peer_cert(&ca, 9), &ca, &[(1, address)]);
    let mut open = Vec::new();
    for _ in 0..4 {
        let (mut tx, mut rx) = nine.connect(NodeId(1), Lane::Control).await.expect("opened");
        tx.send(vec![Bytes::from_static(b"may I")]).await.expect("sent");
        assert_eq!(rx.recv().await.expect("received").expect("a frame"), "9:may I");
        open.push((tx, rx));
    }
    let fifth = tokio::time::timeout(Duration::from_millis(200), nine.connect(NodeId(1), Lane::Control)).await;
    assert!(fifth.is_err(), "a guest opens as many streams as it likes");

    one.set_peers([(NodeId(9), address.to_string())].into());
    let end = tokio::time::timeout(PATIENCE, open[0].1.recv()).await.expect("an end");
    assert!(end.is_err(), "it connects anew, as a member: {end:?}");
    assert_eq!(speak(&nine, 1).await.expect("answered"), "9:hello");
}

#[tokio::test]
async fn a_removed_member_is_cut_off() {
    cut_off_removed_member_within(PATIENCE).await;
}

#[tokio::test]
#[ignore = "measures wall-clock time"]
async fn wall_clock_a_removed_member_is_cut_off_at_once() {
    cut_off_removed_member_within(Duration::from_secs(1)).await;
}

async fn cut_off_removed_member_within(limit: Duration) {
    let ca = authority("peer");
    let (one, address) = node_one(&ca);
    echo(one.clone());
    let two = bind(2, &peer_cert(&ca, 2), &ca, &[(1, address)]);
    let (mut tx, mut rx) = two.connect(NodeId(1), Lane::Log).await.expect("opened");
    tx.send(vec![Bytes::from_static(b"still a member")]).await.expect("sent");
    assert_eq!(rx.recv().await.expect("received").expect("a frame"), "2:still a member");
    one.set_peers([(NodeId(3), "127.0.0.1:9".into())].into());
    let end = tokio::time::timeout(limit, rx.recv()).await.expect("cut off in time");
    assert!(end.is_err(), "{end:?}");
    assert!(one.connect(NodeId(2), Lane::Log).await.is_err(), "nor is it spoken to");
}

#[tokio::test]
async fn the_wrong_node_at_an_address_is_not_spoken_to() {
    let ca = authority("peer");
    let three = bind(3, &peer_cert(&ca, 3), &ca, &[(2, "127.0.0.1:9".parse().expect("an address"))]);
    let address = three.local_addr().expect("bound");
    echo(three);
    let two = bind(2, &peer_cert(&ca, 2), &ca, &[(1, address), (3, address)]);
    let error = speak(&two, 1).await.expect_err("node 3 is not node 1");
    assert!(matches!(error, NetError::Unreachable(_)), "{error}");
    assert_eq!(speak(&two, 3).await.expect("answered"), "2:hello");
}

#[tokio::test]
async fn garbage_is_ignored() {
    let ca = authority("peer");
    let (one, address) = node_one(&ca);
    echo(one);
    let socket = UdpSocket::bind("127.0.0.1:0").expect("bound");
    for len in [0_usize, 1, 20, 1_200, 1_400] {
        for fill in [0x00_u8, 0x40, 0xc0, 0xff] {
            socket.send_to(&vec![fill; len], address).expect("sent");
        }
    }
    let two = bind(2, &peer_cert(&ca, 2), &ca, &[(1, address)]);
    assert_eq!(speak(&two, 1).await.expect("answered"), "2:hello");
}

#[tokio::test]
async fn a_flood_is_dropped_unanswered_while_members_talk() {
    let ca = authority("peer");
    let (one, address) = node_one(&ca);
    echo(one);
    let two = bind(2, &peer_cert(&ca, 2), &ca, &[(1, address)]);
    let stranger = UdpSocket::bind("127.0.0.1:0").expect("bound");
    stranger.set_nonblocking(true).expect("a socket");
    // QUIC answers every first packet of an unknown version with a list of its versions.
    let mut datagram = [0; 1_200];
    datagram[..6].copy_from_slice(&[0xc0, 9, 9, 9, 9, 8]);

    let begun = tokio::time::Instant::now();
    let mut answers = 0;
    for _ in 0..100 {
        for _ in 0..40 {
            stranger.send_to(&datagram, address).expect("sent");
        }
        assert_eq!(speak(&two, 1).await.expect("answered"), "2:hello");
        while stranger.recv(&mut [0; 1_200]).is_ok() {
            answers += 1;
        }
    }

    let allowed = 128 * (begun.elapsed().as_secs() + 1);
    assert!((1..=allowed).contains(&answers), "{answers} of 4,000 datagrams were answered, {allowed} are allowed");
}

#[tokio::test]
async fn a_restarted_peer_is_noticed() {
    notice_restarted_peer_within(PATIENCE).await;
}

#[tokio::test]
#[ignore = "measures wall-clock time"]
async fn wall_clock_a_restarted_peer_is_noticed_before_the_idle_timeout() {
    notice_restarted_peer_within(Duration::from_secs(5)).await;
}

async fn notice_restarted_peer_within(limit: Duration) {
    let ca = authority("peer");
    let cert = peer_cert(&ca, 1);
    let nowhere: SocketAddr = "127.0.0.1:9".parse().expect("an address");
    let settings = |listen: SocketAddr| QuicSettings {
        listen,
        cluster: CLUSTER,
        node: NodeId(1),
        peers: [(NodeId(2), nowhere.to_string())].into(),
        tls: material(&cert, &ca),
        groups: 3,
        initial_mtu: None,
    };
    // The first run of node 1 has a runtime of its own, so that it can end without closing its connections.
    let first = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("built");
    let address = first.block_on_elsewhere(settings("127.0.0.1:0".parse().expect("an address"))).await;
    let two = bind(2, &peer_cert(&ca, 2), &ca, &[(1, address)]);
    let (mut tx, mut rx) = two.connect(NodeId(1), Lane::Log).await.expect("opened");
    tx.send(vec![Bytes::from_static(b"before")]).await.expect("sent");
    assert_eq!(rx.recv().await.expect("received").expect("a frame"), "2:before");
    first.shutdown_background();
    let second = loop {
        match QuicNet::bind(settings(address)) {
            Ok(net) => break net,
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    };
    echo(second);
    tx.send(vec![Bytes::from_static(b"after")]).await.ok();
    let ended = tokio::time::timeout(limit, rx.recv()).await.expect("noticed in time");
    assert!(ended.is_err(), "{ended:?}");
    assert_eq!(speak(&two, 1).await.expect("answered"), "2:hello");
}

/// Stands for a host whose address changes, or one behind a router that forgets it.
#[tokio::test]
async fn a_peer_whose_address_changes_is_not_cut_off() {
    change_address(PATIENCE).await;
}

#[tokio::test]
#[ignore = "measures wall-clock time"]
async fn wall_clock_a_peer_whose_address_changes_is_not_held_up() {
    let (_peer, (mut tx, mut rx)) = change_address(Duration::from_secs(2)).await;

    // The limit for unknown addresses would hold these up for most of every second.
    let mut stalls = 0;
    for _ in 0..6_000 {
        let begun = tokio::time::Instant::now();
        tx.send(vec![Bytes::from_static(b"more")]).await.expect("sent");
        assert_eq!(rx.recv().await.expect("received").expect("a frame"), "2:more");
        stalls += u32::from(begun.elapsed() > Duration::from_millis(400));
    }
    assert!(stalls < 3, "the peer was held up {stalls} times at its new address");
}

/// Changes a peer's address three times, and expects each answer within `limit`. Returns the peer and its stream.
async fn change_address(limit: Duration) -> (QuicNet, Duplex<QuicNet>) {
    let ca = authority("peer");
    let (one, address) = node_one(&ca);
    echo(one);
    let front = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("bound");
    let router = front.local_addr().expect("bound");
    let (change, mut changes) = tokio::sync::mpsc::channel::<()>(1);
    tokio::spawn(async move {
        let mut back = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("bound");
        let (mut peer, mut out, mut home) = (None, vec![0; 65_536], vec![0; 65_536]);
        loop {
            tokio::select! {
                Ok((length, from)) = front.recv_from(&mut out) => {
                    peer = Some(from);
                    back.send_to(&out[..length], address).await.ok();
                }
                Ok((length, _)) = back.recv_from(&mut home) => {
                    front.send_to(&home[..length], peer.expect("it spoke first")).await.ok();
                }
                Some(()) = changes.recv() => back = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("bound"),
            }
        }
    });
    let two = bind(2, &peer_cert(&ca, 2), &ca, &[(1, router)]);
    let (mut tx, mut rx) = two.connect(NodeId(1), Lane::Log).await.expect("opened");
    for _ in 0..3 {
        tx.send(vec![Bytes::from_static(b"here")]).await.expect("sent");
        let answer = tokio::time::timeout(limit, rx.recv()).await.expect("answered in time");
        assert_eq!(answer.expect("received").expect("a frame"), "2:here");
        change.send(()).await.expect("changed");
    }
    (two, (tx, rx))
}

trait Elsewhere {
    async fn block_on_elsewhere(&self, settings: QuicSettings) -> SocketAddr;
}

impl Elsewhere for tokio::runtime::Runtime {
    async fn block_on_elsewhere(&self, settings: QuicSettings) -> SocketAddr {
        self.spawn(async move {
            let net = QuicNet::bind(settings).expect("bound");
            let address = net.local_addr().expect("bound");
            echo(net);
            address
        })
        .await
        .expect("bound")
    }
}

/// Runs a test in a runtime with a single thread for look-ups, which [`delay_look_ups`] can occupy.
fn with_one_resolver(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).enable_all().build();
    runtime.expect("a runtime").block_on(test);
}

/// Holds up all look-ups for `delay`, or until the result is dropped.
fn delay_look_ups(delay: Duration) -> std::sync::mpsc::Sender<()> {
    let (release, released) = std::sync::mpsc::channel();
    tokio::task::spawn_blocking(move || released.recv_timeout(delay));
    release
}

/// Node 2, which knows a running node 1 by a name.
fn node_with_named_peer() -> QuicNet {
    let ca = authority("peer");
    let (one, address) = node_one(&ca);
    echo(one);
    let two = bind(2, &peer_cert(&ca, 2), &ca, &[]);
    two.set_peers([(NodeId(1), format!("localhost:{}", address.port()))].into());
    two
}

#[test]
fn a_look_up_may_take_longer_than_a_handshake() {
    with_one_resolver(async {
        let two = node_with_named_peer();
        let _delay = delay_look_ups(Duration::from_secs(3));

        assert_eq!(speak(&two, 1).await.expect("answered"), "2:hello");
    });
}

#[test]
fn a_peer_is_dialled_at_its_last_address_while_look_ups_hang() {
    with_one_resolver(async {
        let two = node_with_named_peer();
        assert_eq!(speak(&two, 1).await.expect("answered"), "2:hello");

        let _delay = delay_look_ups(2 * PATIENCE);
        two.reconnect();

        let answer = tokio::time::timeout(PATIENCE, speak(&two, 1)).await.expect("it does not wait for the look-up");
        assert_eq!(answer.expect("answered"), "2:hello");
    });
}

#[tokio::test]
async fn a_name_without_an_address_is_blamed_on_dns() {
    let two = node_with_named_peer();
    // An empty label fails without a query.
    two.set_peers([(NodeId(1), "no..name:7401".into())].into());

    let why = speak(&two, 1).await.expect_err("it has no address").to_string();

    assert!(
        why.contains("node 1 at no..name:7401: its name cannot be looked up") && why.contains("check DNS"),
        "{why}"
    );
}
