//! `unibus-node plan`: writes the nodes' folders, and prints the operator's next steps.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use unibus_host::files::PublicCard;
use unibus_host::input::address;
use unibus_proto::limits::SPARES_MAX;

use super::args::PlanArgs;
use super::ctl::{ClusterView, Ctl};
use super::write_bundle::{self, BundleSource};
use crate::env::SystemRng;
use crate::setup::config::SharedSettings;
use crate::setup::plan::{self, ClusterFile, HostList, Ledger, PackOptions, Plan, PlanNode, Renewal, Tuning};

/// Runs `plan`: creates or changes a plan, and writes its node bundle if `--bundle` names one.
pub(super) fn run(args: &PlanArgs) -> Result<(), String> {
    let list = args.cluster.as_deref().map(HostList::read).transpose().map_err(|error| error.to_string())?;
    let packing = validate_bundle_options(args, list.as_ref().map(|list| &list.cluster))?;

    let changes_nodes = args.cluster.is_some();
    let needs_cluster = plan::is_plan(&args.out) && (args.bundle.is_some() || changes_nodes);
    let cluster = if needs_cluster { compare_with_cluster(args)? } else { None };
    let is_changed = changes_nodes || args.renew.is_some();
    if is_changed {
        create_or_change_plan(args, list)?;
    }
    if let Some(bundle) = &args.bundle {
        write_bundle::write_node_bundle(bundle, &args.out, &packing)?;
        let registered = cluster.map_or(Ok(false), |(ctl, view)| ctl.register_spares(&view));
        let is_registered = registered.inspect_err(|why| eprintln!("warning: {why}")).unwrap_or(false);
        if !is_changed && is_registered {
            eprintln!("Deploy the bundle. Its spares are registered.");
        } else if !is_changed {
            eprintln!(
                "Deploy the bundle. If the cluster has formed already, then register new spares:\n  \
                 unibusctl node spares --plan {}",
                args.out.display()
            );
        }
    }
    Ok(())
}

/// Brings an existing plan up to date with its cluster, and returns that cluster if it answers. Without an answer, only
/// `--cluster-is-down` allows a bundle.
fn compare_with_cluster(args: &PlanArgs) -> Result<Option<(Ctl, ClusterView)>, String> {
    let cluster = match Ctl::for_plan(&args.out) {
        Ok(ctl) => ctl.follow_cluster()?.map(|view| (ctl, view)),
        Err(why) => {
            eprintln!("note: the plan was not compared with its cluster: {why}");
            None
        }
    };
    match &args.bundle {
        Some(bundle) if cluster.is_none() && !args.cluster_is_down => {
            Err(write_bundle::describe_uncompared_plan(bundle, &args.out))
        }
        _ => Ok(cluster),
    }
}

/// Returns true if a bundle was ever written from the plan in `out`.
fn has_bundles(out: &Path) -> bool {
    Ledger::load(out).is_ok_and(|ledger| !ledger.spare.is_empty() || ledger.spares_per_node.is_some())
}

/// Warns of settings that only a `node.toml` of the plan in `out` has, and that `lacking` nodes therefore do not get.
pub(super) fn warn_of_unshared_settings(out: &Path, shared: Option<&SharedSettings>, lacking: &str) {
    let keys = Vec::from_iter(plan::list_unshared_settings(out, shared));
    if !keys.is_empty() {
        eprintln!(
            "warning: {lacking} have the defaults for {}, which other nodes set in their node.toml. To keep these \
             settings, write them into cluster.toml, and pass it to `unibus-node install` or `plan`",
            keys.join(", ")
        );
    }
}

/// Validates the options for a node bundle, and returns them. Call it before the plan is changed.
fn validate_bundle_options(args: &PlanArgs, list: Option<&ClusterFile>) -> Result<PackOptions, String> {
    let Some(bundle) = &args.bundle else { return Ok(PackOptions::default()) };
    let out = &args.out;
    let mut spares_max = SPARES_MAX;
    let mut names = BTreeSet::from_iter(list.iter().flat_map(|list| &list.node).map(|host| host.name.clone()));
    if list.is_none() || plan::is_plan(out) {
        let ledger = Ledger::load(out).map_err(|error| error.to_string())?;
        write_bundle::check_bundle_destination(bundle, out, BundleSource::Plan(&ledger))?;
        spares_max += ledger.hosts().map(|(name, ..)| ledger.spares_of(name).count()).max().unwrap_or(0);
        names.extend(plan::folders(out).map_err(|error| error.to_string())?.into_iter().map(|folder| folder.name));
    } else {
        write_bundle::check_bundle_destination(bundle, out, BundleSource::New)?;
    }

    if let Some(only) = args.only.as_ref().filter(|only| !names.contains(*only)) {
        let names = Vec::from_iter(names).join(", ");
        return Err(format!("--only: found {only:?}, expected a node with a folder in the plan: {names}"));
    }
    if let Some(spares) = args.spares.filter(|spares| usize::from(*spares) > spares_max) {
        return Err(format!(
            "--spares: found {spares}, expected at most {spares_max}, because a node can have {SPARES_MAX} unused \
             spares"
        ));
    }
    let admin = args.admin.as_deref().map(PublicCard::load).transpose().map_err(|error| {
        format!("--admin: {error}; `unibusctl identity new HANDLE` creates the public key file HANDLE.pub")
    })?;
    Ok(PackOptions { admin, spares: args.spares, only: args.only.clone(), ..PackOptions::default() })
}

/// Writes the folders of a new cluster or of further nodes, or renews certificates.
fn create_or_change_plan(args: &PlanArgs, list: Option<HostList>) -> Result<(), String> {
    let bundle = args.bundle.as_deref();
    if let Some(what) = args.renew {
        let folders = plan::renew(&args.out, what).map_err(|error| error.to_string())?;
        folders.iter().for_each(|folder| println!("{}", folder.display()));
        eprintln!("{}", steps_after_renewal(what, &args.out, folders.first(), bundle));
        return Ok(());
    }
    let list = list.ok_or("pass a list of hosts (cluster.toml)")?;
    let HostList { cluster, aliases, settings } = &list;
    for warning in cluster.warnings() {
        eprintln!("warning: {warning}");
    }
    let out = &args.out;
    if plan::is_plan(out) {
        let extended = plan::extend(cluster, out, &SystemRng::default(), &Tuning::default());
        let (plan, folders) = extended.map_err(|error| error.to_string())?;
        let has_new_settings = plan::share_settings(settings, out).map_err(|error| error.to_string())?;
        if has_new_settings {
            println!("cluster {}: the nodes' settings have changed", plan.cluster);
            eprintln!("They take effect when a node restarts with its new bundle or node.toml.");
        }
        if !folders.is_empty() {
            warn_of_unshared_settings(out, None, "new nodes");
        }
        if plan::set_aliases(aliases, out).map_err(|error| error.to_string())? {
            println!("cluster {}: also_known_as is now {aliases:?}", plan.cluster);
            eprintln!(
                "The change takes effect with the next certificates:\n  \
                 unibus-node plan --out {} --renew certificates{}",
                out.display(),
                format_bundle_flag(bundle)
            );
        } else if folders.is_empty() && !has_new_settings {
            print_plan_unchanged(&plan, out);
        }
        return print_added_nodes(&plan, &folders, bundle);
    }
    let draft = plan::draft_with_restores(&list, out, &SystemRng::default(), &Tuning::default(), None, &[]);
    let plan = draft.and_then(plan::Draft::finish).map_err(|error| error.to_string())?;
    println!("cluster {}: {} nodes, {} shards, in {}", plan.cluster, plan.nodes.len(), plan.shards, out.display());
    for node in &plan.nodes {
        println!(
            "  {}  node {}: peers {}, clients {}",
            out.join(&node.name).display(),
            node.id,
            node.peer_address,
            node.client_address
        );
    }
    print_firewall_ports(&plan.nodes);
    if let Some(bundle) = bundle {
        print_first_start_steps(&plan, out, bundle, args.admin.is_some());
        return Ok(());
    }
    eprintln!(
        "Keep {} offline. To run the nodes on other hosts, use `unibus-node install` instead, or pass --bundle FILE.\n\
         A node on this machine starts with `unibus-node run --config FOLDER/node.toml`. Then add the first admin\n\
         (`unibusctl identity new HANDLE` creates HANDLE.pub):\n  \
         unibus-node admin add --config FOLDER/node.toml --key HANDLE.pub",
        out.join("ca").display()
    );
    Ok(())
}

fn print_first_start_steps(plan: &Plan, out: &Path, bundle: &Path, has_admin: bool) {
    let bundle = bundle.display();
    let in_an_hour = jiff::Timestamp::now() + jiff::SignedDuration::from_hours(1);
    eprintln!(
        "Keep {} offline, and {bundle} in your secret store. Start each node, the first time with --form-until:\n  \
         unibus-node run --bundle {bundle} --name NAME --form-until {in_an_hour:.0}",
        out.display()
    );
    if !has_admin {
        eprintln!(
            "Without --admin, add the first admin on one host, and then register the spares:\n  \
             unibus-node admin add --bundle {bundle} --name NAME --key HANDLE.pub\n  \
             unibusctl node spares --plan {}",
            out.display()
        );
    } else if let Some(node) = plan.nodes.first() {
        eprintln!(
            "Then connect as the admin, and create the root of trust:\n  \
             unibusctl profile add HANDLE --identity HANDLE.identity --ca {} --node {}\n  \
             unibusctl --profile HANDLE trust init",
            out.join(&node.name).join("client-ca.crt").display(),
            node.client_address
        );
    }
}

fn format_bundle_flag(bundle: Option<&Path>) -> String {
    bundle.map_or_else(String::new, |bundle| format!(" --bundle {}", bundle.display()))
}

/// Prints the ports that the firewalls of `nodes` must open.
pub(super) fn print_firewall_ports<'a>(nodes: impl IntoIterator<Item = &'a PlanNode>) {
    let port = |address: &str| address::split(address).map_or(0, |(_, port)| port);
    eprintln!("Open these ports in the firewalls of the hosts and of their providers:");
    for PlanNode { name, peer_address, client_address, .. } in nodes {
        eprintln!("  {name}: UDP {} for the other nodes, TCP {} for clients", port(peer_address), port(client_address));
    }
}

/// Returns the instructions for the operator after the certificate renewal step `what`. They are ordered so that
/// clients trust a new certificate authority before it issues any certificate.
fn steps_after_renewal(what: Renewal, out: &Path, folder: Option<&PathBuf>, bundle: Option<&Path>) -> String {
    let is_installed = has_bundles(out);
    let out = out.display();
    let flag = format_bundle_flag(bundle);
    let copy = "Next, copy the *.crt and *.key files from each node's folder to its host. The nodes load them within \
                seconds.";
    let deploy = "Next, deploy the bundle, and wait until every node has logged \"certificates were renewed\".";
    let leak = "\nIf the plan has leaked, copying is not enough, because only a node bundle retires sign.key.";
    let install = format!("Next, give the nodes the new files:\n  unibus-node install cluster.toml --out {out}");
    let (hand_over, leak) = match bundle {
        Some(_) => (deploy, ""),
        None if is_installed => (install.as_str(), ""),
        None => (copy, leak),
    };
    match what {
        Renewal::Authorities => format!(
            "{hand_over}\nThen give {} to all users of the cluster. It contains both the old and the new\n\
             certificate authority, and replaces the file that `unibusctl profile show` lists as ca.\nRun the next \
             step only when all users have the new file, because clients without it can then no longer connect:\n  \
             unibus-node plan --out {out} --renew certificates{flag}",
            folder.map_or_else(|| "client-ca.crt".into(), |folder| folder.join("client-ca.crt").display().to_string())
        ),
        Renewal::Certificates => format!(
            "{hand_over}\n\
             If you are replacing the authorities, remove the old ones once all nodes have the new certificates:\n  \
             unibus-node plan --out {out} --renew retire{flag}"
        ),
        Renewal::Retire => format!(
            "{hand_over}{leak}\n\
             Clients trust the old authority until they get the final client-ca.crt; for credential bundles, use \
             `unibusctl service refresh`."
        ),
    }
}

fn print_plan_unchanged(plan: &Plan, out: &Path) {
    println!(
        "cluster {}: nothing changed: {} already has all {} nodes of the list, and a plan is never overwritten",
        plan.cluster,
        out.display(),
        plan.nodes.len()
    );
    for node in plan.nodes.iter().filter(|node| !out.join(&node.name).exists()) {
        eprintln!("{} has no folder in the plan: the folder was moved away, or `plan` was interrupted", node.name);
    }
    eprintln!(
        "To add a node, add a [[node]] to the list. To create another cluster, \
         choose another --out."
    );
}

fn print_added_nodes(plan: &Plan, folders: &[PathBuf], bundle: Option<&Path>) -> Result<(), String> {
    for folder in folders {
        let name = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let added = plan.nodes.iter().find(|node| node.name == name);
        let (id, peer) = added.map_or((0, ""), |node| (node.id.0, node.peer_address.as_str()));
        println!("cluster {}: node {id} added, peers {peer}, in {}", plan.cluster, folder.display());
        print_firewall_ports(added);
        eprintln!("The other nodes' firewalls must let {name} reach their UDP ports too.");
        let install = match bundle {
            Some(_) => "Deploy the bundle to all nodes.",
            None => "Start the node from that folder.",
        };
        eprintln!(
            "{install}\nOnce started, the node asks to join the cluster. An admin then runs one of:\n  \
             unibusctl node add {name}\n  \
             unibusctl node replace OLD --with {name}"
        );
        if bundle.is_some() {
            eprintln!("Afterwards, register its spares with `unibusctl node spares`.");
        }
    }
    Ok(())
}
