//! The links between real nodes. Nodes talk to each other only through QUIC, so a relay of datagrams on loopback acts
//! as a switch with a cable to each node, without privileges: the plan names the relay's ports, and the nodes listen
//! elsewhere. Each direction between two nodes is a link of its own that can cut, lose, delay, repeat and alter
//! datagrams.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::Instant;
use unibus_sim_node::sim::random::Random;

/// Larger than any datagram.
const DATAGRAM_BYTES: usize = 64 << 10;
/// Most bytes that wait at a slow link. It loses the rest, as routers do.
const QUEUE_BYTES: u32 = 128 << 10;

/// Faults of one direction between two nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Nothing passes.
    pub cut: bool,
    /// Datagrams per million that are lost.
    pub lost: u32,
    /// Datagrams per million that arrive twice.
    pub twice: u32,
    /// Datagrams per million that arrive with a wrong bit.
    pub altered: u32,
    /// Shortest and longest delay. Datagrams with a short one overtake others.
    pub delay: (Duration, Duration),
    /// Bytes that pass in a second; 0 = no limit.
    pub rate: u32,
}

/// Addresses of a node.
#[derive(Clone, Copy, Debug)]
pub struct Port {
    /// Address of the relay, where the other nodes reach it.
    pub known: SocketAddr,
    /// Address at which the node listens, and from which it sends.
    pub own: SocketAddr,
}

/// The relay. It ends when dropped.
pub struct Switch {
    state: Arc<State>,
    _relays: JoinSet<()>,
}

struct State {
    ports: Vec<Port>,
    links: Mutex<BTreeMap<Direction, Link>>,
    /// Time at which a slow link will have passed on everything that waits there.
    busy_until: Mutex<BTreeMap<Direction, Instant>>,
    random: Mutex<Random>,
}

/// Numbers of two nodes, the sender first.
type Direction = (usize, usize);

impl Switch {
    /// Starts to relay between `ports`, without faults.
    pub async fn start(ports: Vec<Port>, seed: u64) -> io::Result<Self> {
        let (links, random) = (Mutex::default(), Mutex::new(Random::stream(seed, "switch", 0)));
        let state = Arc::new(State { ports, links, busy_until: Mutex::default(), random });
        let mut relays = JoinSet::new();
        for to in 0..state.ports.len() {
            let known = Arc::new(UdpSocket::bind(state.ports[to].known).await?);
            // Towards a node, each other node has an address of its own, so that answers show for whom they are.
            let mut faces = BTreeMap::new();
            for from in (0..state.ports.len()).filter(|from| *from != to) {
                let face = Arc::new(UdpSocket::bind((state.ports[to].own.ip(), 0)).await?);
                relays.spawn(answers(state.clone(), (to, from), face.clone(), known.clone()));
                faces.insert(from, face);
            }
            relays.spawn(requests(state.clone(), to, known, faces));
        }
        Ok(Self { state, _relays: relays })
    }

    /// Sets the faults of a link from now on.
    pub fn set(&self, direction: Direction, link: Link) {
        lock(&self.state.links).insert(direction, link);
    }
}

fn lock<T>(state: &Mutex<T>) -> MutexGuard<'_, T> {
    state.lock()
}

/// Relays datagrams of other nodes to node `to`, from its known address.
async fn requests(state: Arc<State>, to: usize, known: Arc<UdpSocket>, faces: BTreeMap<usize, Arc<UdpSocket>>) {
    let mut buffer = vec![0; DATAGRAM_BYTES];
    loop {
        // An error reports an earlier datagram that could not be delivered.
        let Ok((length, sender)) = known.recv_from(&mut buffer).await else { continue };
        let from = state.ports.iter().position(|port| port.own == sender);
        if let Some((from, face)) = from.and_then(|from| Some((from, faces.get(&from)?))) {
            state.carry((from, to), &buffer[..length], face, state.ports[to].own);
        }
    }
}

/// Relays the answers of the first node of `direction` to the second one.
async fn answers(state: Arc<State>, direction: Direction, face: Arc<UdpSocket>, known: Arc<UdpSocket>) {
    let mut buffer = vec![0; DATAGRAM_BYTES];
    loop {
        let Ok((length, _)) = face.recv_from(&mut buffer).await else { continue };
        state.carry(direction, &buffer[..length], &known, state.ports[direction.1].own);
    }
}

impl State {
    /// Time until a slow link has passed on a datagram, `None` if its queue is full.
    fn queue(&self, direction: Direction, link: Link, length: usize) -> Option<Duration> {
        if link.rate == 0 {
            return Some(Duration::ZERO);
        }
        let (now, rate) = (Instant::now(), f64::from(link.rate));
        let mut busy_until = lock(&self.busy_until);
        let free = busy_until.get(&direction).copied().unwrap_or(now).max(now);
        if (free - now).as_secs_f64() * rate > f64::from(QUEUE_BYTES) {
            return None;
        }
        let passed = free + Duration::from_secs_f64(length as f64 / rate);
        busy_until.insert(direction, passed);
        Some(passed - now)
    }

    /// Applies the link's faults to a datagram, and sends what is left.
    fn carry(&self, direction: Direction, datagram: &[u8], through: &Arc<UdpSocket>, to: SocketAddr) {
        let link = lock(&self.links).get(&direction).copied().unwrap_or_default();
        if link == Link::default() {
            // A full buffer loses it, as networks do.
            through.try_send_to(datagram, to).ok();
            return;
        }
        let Some(waits) = self.queue(direction, link, datagram.len()) else { return };
        let mut random = lock(&self.random);
        if link.cut || random.chance(link.lost) {
            return;
        }
        for _ in 0..1 + u32::from(random.chance(link.twice)) {
            let mut datagram = datagram.to_vec();
            if random.chance(link.altered) && !datagram.is_empty() {
                let at = random.below(datagram.len() as u64) as usize;
                datagram[at] ^= 1 << random.below(8);
            }
            let (shortest, longest) = (link.delay.0.as_micros() as u64, link.delay.1.as_micros() as u64);
            let delay = waits + Duration::from_micros(random.between(shortest, longest.max(shortest)));
            let through = through.clone();
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                through.send_to(&datagram, to).await.ok();
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(10);

    /// Two nodes, each with the socket on which it listens, and the addresses at which the other one finds it.
    async fn two() -> (Switch, [UdpSocket; 2], [SocketAddr; 2]) {
        let socket = || async { UdpSocket::bind("127.0.0.1:0").await.unwrap() };
        let (nodes, known) = ([socket().await, socket().await], [socket().await, socket().await]);
        let known = known.map(|socket| socket.local_addr().unwrap());
        let ports = nodes.iter().zip(known).map(|(node, known)| Port { known, own: node.local_addr().unwrap() });
        (Switch::start(ports.collect(), 1).await.unwrap(), nodes, known)
    }

    async fn heard(node: &UdpSocket) -> (Vec<u8>, SocketAddr) {
        let mut buffer = [0; 100];
        let (length, from) =
            tokio::time::timeout(PATIENCE, node.recv_from(&mut buffer)).await.expect("in time").unwrap();
        (buffer[..length].to_vec(), from)
    }

    #[tokio::test]
    async fn answers_come_from_where_was_asked() {
        let (_switch, [a, b], [_, known_b]) = two().await;
        a.send_to(b"question", known_b).await.unwrap();
        let (question, from) = heard(&b).await;
        assert_eq!(question, b"question");
        b.send_to(b"answer", from).await.unwrap();
        assert_eq!(heard(&a).await, (b"answer".to_vec(), known_b));
    }

    #[tokio::test]
    async fn a_link_is_cut_in_one_direction() {
        let (switch, [a, b], [known_a, known_b]) = two().await;
        switch.set((0, 1), Link { cut: true, ..Link::default() });
        a.send_to(b"lost", known_b).await.unwrap();
        b.send_to(b"passes", known_a).await.unwrap();
        assert_eq!(heard(&a).await.0, b"passes");
        switch.set((0, 1), Link::default());
        a.send_to(b"whole again", known_b).await.unwrap();
        assert_eq!(heard(&b).await.0, b"whole again");
    }

    #[tokio::test]
    async fn a_slow_link_has_datagrams_wait_and_loses_what_is_too_much() {
        let (switch, ..) = two().await;
        let link = Link { rate: 1_000, ..Link::default() };
        let waits = |_| switch.state.queue((0, 1), link, 100_000).map(|waits| waits.as_secs_f64().round());
        assert_eq!([1, 2, 3].map(waits), [Some(100.0), Some(200.0), None]);
        assert_eq!(switch.state.queue((1, 0), link, 1_000).map(|waits| waits.as_secs()), Some(1), "another link");
    }

    #[tokio::test]
    async fn what_is_altered_and_repeated_comes_late() {
        let (switch, [a, b], [_, known_b]) = two().await;
        let delay = Duration::from_millis(20);
        switch.set((0, 1), Link { twice: 1_000_000, altered: 1_000_000, delay: (delay, delay), ..Link::default() });
        let began = Instant::now();
        a.send_to(b"\0\0\0\0", known_b).await.unwrap();
        for _ in 0..2 {
            let flipped: u32 = heard(&b).await.0.iter().map(|byte| byte.count_ones()).sum();
            assert_eq!(flipped, 1);
        }
        assert!(began.elapsed() >= delay);
    }
}
