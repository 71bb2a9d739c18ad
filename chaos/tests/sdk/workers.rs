//! Workers with default options: the commits that their jobs cost, and the way in which they share the jobs.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use unibus_client::{ConsumerSetup, Job, JobError, Message, Unibus, Worker};
use unibus_proto::v1::RoomPolicy;
use unibus_raft_store::env::{Instant, now, sleep};
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::geography::Route;
use unibus_sim_node::sim::grpc::Listeners;
use unibus_sim_node::sim::runtime::Handle;

use crate::cluster::Cluster;
use crate::founding::{ADDRESS, found};
use crate::serve;
use crate::simulation::simulate;

const ROOM: &str = "jobs.a";
const ENCRYPTED: RoomPolicy =
    RoomPolicy { encrypt: true, persist: true, sign: false, share_history: false, retention: None };
const SECOND: Duration = Duration::from_secs(1);

struct Queue {
    cluster: Cluster,
    bus: Unibus,
}

impl Queue {
    async fn start(nodes: u64) -> Self {
        let cluster = Cluster::start(nodes).await;
        let platform = serve(&cluster.hosts, &cluster.nodes[0], ADDRESS, &Listeners::default());
        let bus = found(&cluster.nodes[0], &platform).await;
        Self { cluster, bus }
    }

    /// Starts one node with `count` small jobs.
    async fn with_jobs(count: u32) -> Self {
        let queue = Self::start(1).await;
        queue.publish(ROOM, count, 4).await;
        queue
    }

    /// Publishes jobs whose bodies begin with their numbers. Their header `key` has one of 100 values.
    async fn publish(&self, room: &str, count: u32, bytes: usize) {
        self.bus.ensure_room(room, ENCRYPTED).await.unwrap();
        let publisher = self.bus.publisher(room).await.unwrap();
        for first in (0..count).step_by(25) {
            let message = |number: u32| {
                let mut body = number.to_le_bytes().to_vec();
                body.resize(bytes, 0);
                Message::new(body).header("key", (number % 100).to_string())
            };
            try_join_all((first..count.min(first + 25)).map(|number| publisher.send(message(number)))).await.unwrap();
        }
    }

    fn worker(&self) -> Worker {
        self.bus.worker(ROOM, "work").until_empty()
    }

    /// Returns the number of entries in the logs of all shards.
    fn commits(&self) -> u64 {
        let shards = self.cluster.service(1).shards().clone();
        shards.ids().filter(|id| !id.is_meta()).map(|id| shards.group(id).unwrap().applied_index()).sum()
    }

    /// Runs a worker whose jobs each take `time`. Returns the number of commits, and the jobs in their order.
    async fn work(&self, worker: Worker, time: Duration) -> (u64, Vec<u32>) {
        let before = self.commits();
        let mut begun = Vec::new();
        let handler = |job: Job| {
            begun.push(number_of(&job));
            take(time)
        };
        worker.run(handler).await.unwrap();
        (self.commits() - before, begun)
    }
}

fn number_of(job: &Job) -> u32 {
    u32::from_le_bytes(*job.message.body.first_chunk().unwrap())
}

async fn take(time: Duration) -> Result<(), JobError> {
    if !time.is_zero() {
        sleep::<SimEnv>(time).await;
    }
    Ok(())
}

#[test]
fn quick_jobs_share_their_commits() {
    simulate(async {
        let queue = Queue::with_jobs(2_000).await;
        for worker in [queue.worker(), queue.bus.worker(ROOM, "ordered").in_order(), queue.bus.worker("jobs.>", "all")]
        {
            let (commits, begun) = queue.work(worker.until_empty(), Duration::ZERO).await;
            assert_eq!(begun, (0..2_000).collect::<Vec<_>>());
            assert!(commits <= 25, "{commits} commits");
        }
    });
}

#[test]
fn a_slow_job_takes_one_commit() {
    simulate(async {
        let queue = Queue::with_jobs(40).await;
        for worker in [queue.worker(), queue.bus.worker("jobs.>", "all").until_empty()] {
            let (commits, begun) = queue.work(worker, SECOND / 4).await;
            assert_eq!(begun.len(), 40);
            assert!(commits <= 52, "{commits} commits");
        }
    });
}

#[test]
fn a_fetch_frees_the_keys_of_its_results_and_leaves_the_backlog_in_the_room() {
    simulate(async {
        let queue = Queue::with_jobs(3_000).await;
        queue.bus.ensure_consumer(ROOM, "work", ConsumerSetup::default().key("key")).await.unwrap();

        let (commits, mut begun) = queue.work(queue.worker().parallel(16).count(2_000), Duration::ZERO).await;

        assert!(commits <= 50, "{commits} commits");
        let waiting = queue.bus.backlog(ROOM, "work").await.unwrap().waiting;
        assert!(waiting <= 512, "{waiting} jobs wait for their keys");
        begun.sort_by_key(|number| number % 100);
        assert!(begun.is_sorted_by(|one, next| (one % 100, one) < (next % 100, next)));
    });
}

#[test]
fn a_worker_fetches_no_more_large_jobs_than_fit_into_an_answer() {
    simulate(async {
        let queue = Queue::start(1).await;
        queue.publish(ROOM, 60, 200_000).await;

        let (commits, _) = queue.work(queue.worker(), Duration::ZERO).await;

        // Six jobs make a batch, and a second commit for each batch would give back those that do not fit.
        assert!((10..=18).contains(&commits), "{commits} commits");
    });
}

#[test]
fn a_worker_does_many_jobs_in_each_round_trip_between_distant_nodes() {
    simulate(async {
        let queue = Queue::start(3).await;
        queue.publish(ROOM, 1_000, 4).await;
        let route = |between| Route {
            between,
            round_trip_ms: 80,
            bytes_per_second: 10_000_000,
            queue_ms: 50,
            loss_per_million: 0,
        };
        let hub = queue.cluster.hosts.listen(&queue.cluster.nodes[0], "unused:1", &Listeners::default());
        hub.geography().lay(&[(1, 2), (1, 3), (2, 3)].map(route));
        sleep::<SimEnv>(15 * SECOND).await;

        let began = now::<SimEnv>();
        queue.work(queue.worker(), Duration::from_millis(1)).await;

        // Two commits for each job would take at least 160 s.
        assert!(began.elapsed() < 5 * SECOND, "{:?}", began.elapsed());
    });
}

#[test]
fn four_workers_share_slow_jobs_evenly() {
    simulate(async {
        let queue = Queue::with_jobs(40).await;
        let shares = join_all((0..4).map(|_| queue.work(queue.worker(), SECOND))).await;
        assert_eq!(shares.iter().map(|(_, begun)| begun.len()).collect::<Vec<_>>(), [10; 4]);
    });
}

#[test]
fn the_jobs_behind_a_slow_one_go_to_an_idle_worker_at_once() {
    simulate(async {
        let queue = Queue::with_jobs(100).await;
        let handler = |job: Job| take(if number_of(&job) == 50 { 60 * SECOND } else { Duration::ZERO });
        let mut taken_over = Vec::new();
        let other = async {
            sleep::<SimEnv>(SECOND / 2).await;
            let handler = |job: Job| {
                taken_over.push((number_of(&job), job.deliveries));
                ready(Ok(()))
            };
            queue.worker().run(handler).await
        };

        let (first, second) = tokio::join!(queue.worker().run(handler), other);

        first.and(second).unwrap();
        assert_eq!(taken_over, (51..100).map(|number| (number, 1)).collect::<Vec<_>>());
    });
}

#[test]
fn a_crash_costs_only_a_long_running_job_a_delivery() {
    simulate(async {
        let queue = Queue::with_jobs(100).await;
        let process = Handle::current().open_domain("worker");
        let handler = |job: Job| take(if number_of(&job) == 50 { 60 * SECOND } else { Duration::ZERO });
        drop(Handle::current().spawn_in(process, queue.worker().run(handler)));
        sleep::<SimEnv>(SECOND).await;
        Handle::current().kill(process);
        sleep::<SimEnv>(40 * SECOND).await;

        let mut left = Vec::new();
        let handler = |job: Job| {
            left.push((number_of(&job), job.deliveries));
            ready(Ok(()))
        };
        queue.worker().run(handler).await.unwrap();

        left.sort_unstable();
        assert_eq!(left, (50..100).map(|number| (number, if number == 50 { 2 } else { 1 })).collect::<Vec<_>>());
    });
}

#[test]
fn the_rooms_of_a_filter_take_turns() {
    simulate(async {
        let queue = Queue::with_jobs(5).await;
        queue.publish("jobs.b", 5, 4).await;
        let (_, begun) = queue.work(queue.bus.worker("jobs.>", "all").until_empty(), SECOND).await;
        assert_eq!(begun, [0, 0, 1, 1, 2, 2, 3, 3, 4, 4]);
    });
}

#[test]
fn a_blocked_host_keeps_only_the_job_for_its_free_handler() {
    simulate(async {
        let queue = Queue::with_jobs(100).await;
        let announced = Arc::new(Mutex::new(0));
        let counter = announced.clone();
        let (jobs, run) = unibus_client::internal::run_in_host(queue.worker(), move |_| *counter.lock() += 1).unwrap();
        let host = async {
            let mut finished = 0;
            while finished < 100 {
                sleep::<SimEnv>(Duration::from_millis(1)).await;
                while let Some((ticket, _)) = jobs.begin() {
                    jobs.finish(ticket, Ok(()));
                    finished += 1;
                    if finished == 50 {
                        sleep::<SimEnv>(SECOND).await;
                        assert_eq!(queue.bus.backlog(ROOM, "work").await.unwrap().running, 1);
                    }
                }
            }
        };

        tokio::join!(run, host).0.unwrap();

        assert!(*announced.lock() <= 10, "the host is told of batches, and not of each job");
    });
}
