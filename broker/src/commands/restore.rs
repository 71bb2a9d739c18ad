//! `unibus-node restore`: writes the folders of new nodes, with which a cluster continues from a backup.

use std::path::{Path, PathBuf};

use prost::Message;
use unibus_host::backup::{BackupDir, cluster_of, files_of};
use unibus_host::files::CREDENTIAL_BYTES_MAX;
use unibus_host::input::bounded;
use unibus_machine::key::Key;
use unibus_proto::feature::{FEATURE_LEVEL, FIRST_LEVEL};
use unibus_proto::id::{ClusterId, GroupId, NodeId};
use unibus_proto::row::{ClusterRow, GroupRow, NodeRow, RoomRow};
use unibus_proto::v1::{BackupRecord, NodeState};
use unibus_raft_store::StoreConfig;
use unibus_raft_store::env::{Clock, Env};
use unibus_raft_store::identity::WAL_DIR;
use unibus_raft_store::store::restore::SavedSnapshot;
use zeroize::Zeroizing;

use super::args::Restore;
use super::install::ROOT_FILE;
use super::unpacked::UnpackedBackup;
use super::write_bundle::{self, BundleSource};
use crate::cluster::members::{id_of, state};
use crate::cluster::restore::{self, Place};
use crate::env::{OfflineEnv, SystemRng};
use crate::setup::plan::{self, ClusterFile, HostList, Origin, PackOptions, Plan, Tuning};

/// Runs `restore`: writes the new nodes' folders or, with `--dry-run`, only describes the backup.
/// It also writes the new plan's node bundle to the path `bundle`, if given.
pub(super) async fn run(args: &Restore, bundle: Option<&Path>) -> Result<(), String> {
    let env = OfflineEnv::new().map_err(|error| format!("start the I/O threads: {error}"))?;
    let unpacked =
        if args.backup.as_os_str() == "-" { Some(UnpackedBackup::unpack_stdin_beside(&args.out)?) } else { None };
    let dir = unpacked.as_ref().map_or(args.backup.as_path(), UnpackedBackup::dir);
    let backups = BackupDir::open(dir);
    let (name, record) = backups.load(args.at.as_deref()).map_err(|error| error.to_string())?;
    let cluster = cluster_of(&record);
    check_backup_complete(&backups, &record)?;
    let snapshots = read_snapshots(&backups, &dir.join(&name), cluster, &record)?;
    let content = BackupSummary::read(&env, &snapshots).await?;
    content.check_feature_level()?;
    println!("{}", content.describe(&name, cluster));
    if args.dry_run {
        if let Some(damage) = find_damaged_file(&backups, &record) {
            return Err(damage);
        }
        eprintln!("nothing was written; the backup does not contain changes made after it began");
        return Ok(());
    }
    let Some(list_path) = &args.hosts else {
        return Err("pass the list of the new hosts with --hosts cluster.toml".into());
    };
    if let Some(bundle) = bundle {
        write_bundle::check_bundle_destination(
            bundle,
            &args.out,
            BundleSource::Restore { cluster, ca: args.ca.as_deref() },
        )?;
    }
    let list = HostList::read(list_path).map_err(|error| error.to_string())?;
    let hosts = &list.cluster;
    hosts.warnings().iter().for_each(|warning| eprintln!("warning: {warning}"));
    let shards = content.cluster.shards;
    if hosts.shards != shards {
        return Err(format!(
            "shards: found {}, expected {shards}: the list of hosts must have the same number of shards as the \
             backup, because that number can never change; write `shards = {shards}` at the beginning of the list of \
             hosts",
            hosts.shards
        ));
    }
    check_disk_space(&args.out, &record, hosts.node.len() as u64)?;
    let ran_from_bundles = content.nodes.iter().any(|row| row.expects_spares || !row.withdrawn_spares.is_empty());
    let restored = write_restored_plan(&env, args, &list, cluster, (content, snapshots), &record).await;
    let restored = restored.map_err(|why| find_damaged_file(&backups, &record).unwrap_or(why))?;

    print_restored_nodes(&restored, &args.out);
    if let Some(lost) = lost_plan(args) {
        super::plan::warn_of_unshared_settings(&lost, Some(&list.settings), "the restored nodes");
    }
    match bundle {
        Some(bundle) => {
            write_bundle::write_node_bundle(bundle, &args.out, &PackOptions::default())?;
            print_fill_steps(hosts, list_path, &args.out, bundle);
        }
        None if ran_from_bundles => eprintln!(
            "Next, send the data to the hosts, start the nodes, and open the cluster:\n  unibus-node install {} --out {}\n\
             Keep that folder offline, in place of the old plan. Never start a node of the old cluster again.",
            list_path.display(),
            args.out.display()
        ),
        None => print_start_steps(hosts, &args.out),
    }
    print_client_steps(&restored, args);
    Ok(())
}

/// Returns the folder of the lost cluster's plan, if `--ca` is given.
fn lost_plan(args: &Restore) -> Option<PathBuf> {
    args.ca.as_ref().map(|ca| ca.join(".."))
}

/// Verifies the backup's files against their checksums, and describes the first damaged one, if any.
fn find_damaged_file(backups: &BackupDir, record: &BackupRecord) -> Option<String> {
    let files = files_of(record).ok()?;
    files.into_iter().find_map(|file| backups.verify(file).err()).map(|error| error.to_string())
}

/// Checks that the disk of `out` has space for one copy of the backup per node.
fn check_disk_space(out: &Path, record: &BackupRecord, nodes: u64) -> Result<(), String> {
    let needed = nodes * files_of(record)?.iter().map(|file| file.length).sum::<u64>();
    let above = out.ancestors().skip(1).find(|dir| dir.exists()).unwrap_or(Path::new("."));
    let free = rustix::fs::statvfs(above).map_or(u64::MAX, |found| found.f_bavail.saturating_mul(found.f_frsize));
    if free >= needed {
        return Ok(());
    }
    let mib = |bytes: u64| bytes.div_ceil(1 << 20);
    Err(format!(
        "{}: the disk has {} MiB free, but the restore needs {} MiB, because it writes one copy of the backup's data \
         for each node; free up space, or choose another disk with --out",
        out.display(),
        mib(free),
        mib(needed)
    ))
}

/// Checks that this version can read the backup, and that no file is missing.
fn check_backup_complete(backups: &BackupDir, record: &BackupRecord) -> Result<(), String> {
    let files = files_of(record)?;
    match files.iter().find(|file| !backups.has(**file)) {
        Some(missing) => Err(format!(
            "{}: this file of the backup is missing or incomplete, expected {} bytes; use another backup, or an \
             undamaged copy of this backup",
            backups.path(*missing).display(),
            missing.length
        )),
        None => Ok(()),
    }
}

fn read_snapshots(
    backups: &BackupDir,
    path: &Path,
    cluster: ClusterId,
    record: &BackupRecord,
) -> Result<Vec<SavedSnapshot>, String> {
    let shards = record.source.as_ref().map_or(0, |source| source.shards);
    if !record.groups.iter().map(|group| group.group).eq(0..=shards) {
        return Err(format!("{}: found {} groups, expected 0 to {shards}", path.display(), record.groups.len()));
    }
    let read = record.groups.iter().map(|group| {
        let place = |sum| backups.path(sum);
        SavedSnapshot::read((cluster, GroupId(group.group)), group.manifest.clone(), path, place)
    });
    read.collect::<Result<_, _>>().map_err(|error| error.to_string())
}

/// A summary of a backup's content, for the operator and for planning the restored cluster.
#[derive(Default)]
struct BackupSummary {
    cluster: ClusterRow,
    nodes: Vec<NodeRow>,
    /// The times of the cluster's earlier restores in Unix milliseconds, oldest first. Each time is also the id of its
    /// restore.
    restores: Vec<u64>,
    users: u64,
    rooms: u64,
    messages: u64,
}

impl BackupSummary {
    async fn read(env: &OfflineEnv, snapshots: &[SavedSnapshot]) -> Result<Self, String> {
        let mut content = Self::default();
        for snapshot in snapshots {
            let mut pages = snapshot.rows(env);
            while let Some(page) = pages.next().await.map_err(|error| error.to_string())? {
                page.iter()
                    .try_for_each(|(key, value)| content.add_row(key, value))
                    .map_err(|error| error.to_string())?;
            }
        }
        Ok(content)
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), prost::DecodeError> {
        match Key::parse(key) {
            Some(Key::Cluster) => self.cluster = ClusterRow::decode(value)?,
            Some(Key::Node(_)) => self.nodes.push(NodeRow::decode(value)?),
            Some(Key::Group) if self.restores.is_empty() => {
                self.restores = GroupRow::decode(value)?.restores.iter().map(|restore| restore.history).collect();
            }
            Some(Key::User(_)) => self.users += 1,
            Some(Key::Room(_)) => {
                let room = RoomRow::decode(value)?;
                self.rooms += u64::from(room.closed_ms == 0);
                self.messages += room.next_sequence - room.floor;
            }
            _ => {}
        }
        Ok(())
    }

    fn check_feature_level(&self) -> Result<(), String> {
        let level = self.cluster.feature_level;
        match level {
            0 => {
                Err("the backup cannot be restored: it was taken before the cluster had finished its first start, so \
                     it contains no cluster data; use a later backup"
                    .into())
            }
            FIRST_LEVEL..=FEATURE_LEVEL => Ok(()),
            _ => Err(format!(
                "the backup was written by a newer version of unibus: it requires feature level {level}, but this \
                 version supports only levels up to {FEATURE_LEVEL}; restore it with the version of unibus-node that \
                 the cluster was running"
            )),
        }
    }

    /// Returns the lowest node id above those of all nodes and spares in the backup.
    fn next_node_id(&self) -> NodeId {
        let spares = self.nodes.iter().flat_map(|row| &row.spares).map(|spare| spare.node_id);
        NodeId(self.nodes.iter().map(|row| id_of(row).0).chain(spares).max().unwrap_or_default() + 1)
    }

    fn describe(&self, name: &str, cluster: ClusterId) -> String {
        let nodes = self.nodes.iter().filter(|row| state(row) != NodeState::Removed);
        let nodes: Vec<&str> = nodes.filter_map(|row| Some(row.node.as_ref()?.name.as_str())).collect();
        format!(
            "backup {name} of cluster {cluster}, containing everything that was acknowledged before the backup \
             started\n  rooms {}, entries in those rooms {}, users {}; nodes at the time of the backup: {}",
            self.rooms,
            self.messages,
            self.users,
            nodes.join(", ")
        )
    }
}

async fn write_restored_plan(
    env: &OfflineEnv,
    args: &Restore,
    list: &HostList,
    cluster: ClusterId,
    (content, snapshots): (BackupSummary, Vec<SavedSnapshot>),
    record: &BackupRecord,
) -> Result<Plan, String> {
    let defaults = StoreConfig::default();
    let segment_bytes = record.source.as_ref().map(|source| source.segment_bytes).filter(|bytes| *bytes > 0);
    let tuning =
        Tuning { segment_bytes: segment_bytes.filter(|bytes| *bytes != defaults.segment_bytes), ..Tuning::default() };
    let history = env.clock().now_ms();
    let restores = [&content.restores[..], &[history]].concat();
    let origin = Origin { cluster, next: content.next_node_id(), authorities: args.ca.as_deref() };
    let draft = plan::draft_with_restores(list, &args.out, &SystemRng::default(), &tuning, Some(origin), &restores);
    let draft = draft.map_err(|error| error.to_string())?;
    // The authority must be able to sign the opening.
    draft.client_authority.sign(&[]).ok_or(
        "--ca: the key of the client authority is not a P-256 key; pass the `ca` folder that `unibus-node plan` has \
         created, or omit --ca",
    )?;
    if let Some(path) = lost_plan(args).map(|plan| plan.join(ROOT_FILE)).filter(|path| path.exists()) {
        let root = bounded::read_file(&path, CREDENTIAL_BYTES_MAX).map_err(|error| {
            format!("--ca: read {}: {error}; mend that file, or move it away to restore without it", path.display())
        })?;
        draft.add_file(ROOT_FILE, &Zeroizing::new(root)).map_err(|error| error.to_string())?;
    }
    let config = StoreConfig {
        groups: draft.plan.groups(),
        segment_bytes: segment_bytes.unwrap_or(defaults.segment_bytes),
        ..defaults
    };
    let places = draft.data_dirs().map(|(node, dir)| (node, Place { env: env.clone(), dir })).collect();
    let backup_ms = record.source.as_ref().map_or(0, |source| source.time_ms);
    let lost = restore::Lost { backup_ms, revisions_from: args.revisions_from.unwrap_or(0) };
    restore::fill_at(Some(history), &draft.plan, places, &config, snapshots, lost).await?;
    draft.finish().map_err(|error| error.to_string())
}

/// Fails if the node's data directory is empty while the data that `restore` wrote for the node still lies beside its
/// `config` file. The operator must first move that data into place.
pub(super) fn check_restored_data_moved(config: &Path, data_dir: &Path) -> Result<(), String> {
    let restored = config.with_file_name(plan::RESTORED_DIR);
    if data_dir.join(WAL_DIR).exists() || !restored.join(WAL_DIR).exists() {
        return Ok(());
    }
    Err(format!(
        "start the node: found its restored data in {}, expected it in {}; move it there with `mv -T`",
        restored.display(),
        data_dir.display()
    ))
}

fn print_restored_nodes(restored: &Plan, out: &Path) {
    for node in &restored.nodes {
        println!(
            "  {}  node {}: peers {}, clients {}",
            out.join(&node.name).display(),
            node.id,
            node.peer_address,
            node.client_address
        );
    }
    super::plan::print_firewall_ports(&restored.nodes);
}

fn print_fill_steps(hosts: &ClusterFile, list: &Path, out: &Path, bundle: &Path) {
    eprintln!(
        "Deploy the bundle. Then fill each node's blank data directory, through ssh, `kubectl exec -i` or the like:"
    );
    for host in &hosts.node {
        let data = plan::restored_dir(&out.join(&host.name), host);
        eprintln!(
            "  tar -cC {} . | ssh HOST unibus-node restore - --fill --bundle FILE --name {}",
            data.display(),
            host.name
        );
    }
    eprintln!(
        "The cluster serves nobody until you open it. Then delete that data here:\n  \
         unibus-node install {} --out {out} --bundle {}\n\
         Keep {out} offline, in place of the old plan. Never start a node of the old cluster again.",
        list.display(),
        bundle.display(),
        out = out.display()
    );
}

fn print_start_steps(hosts: &ClusterFile, out: &Path) {
    let dev = match hosts.node.iter().all(|host| plan::is_loopback(&host.host)) {
        true => format!(" or, on this machine, with `unibus-node dev --dir {}`", out.display()),
        false => String::new(),
    };
    eprintln!(
        "Start and open the cluster with `unibus-node install`{dev}. If you start the nodes yourself, they serve \
         nobody until you run `unibusctl trust open`.\n\
         Keep {} offline. Never start a node of the old cluster again.",
        out.join("ca").display()
    );
}

fn print_client_steps(restored: &Plan, args: &Restore) {
    let out = &args.out;
    let ca = restored.nodes.first().map_or_else(|| out.clone(), |node| out.join(&node.name).join("client-ca.crt"));
    match args.ca {
        Some(_) => {
            eprintln!("Existing profiles keep working if the new hosts have the same client addresses as the old ones.")
        }
        None => eprintln!(
            "Clients do not trust the new hosts yet: give {} to all users, to replace the file that\n\
             `unibusctl profile show` lists as ca. `install` adds a second profile for you.",
            ca.display()
        ),
    }
}
