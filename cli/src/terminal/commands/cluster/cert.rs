//! The command `cert status`, which shows the nodes' TLS certificates.

use serde_json::{Value, json};
use unibus_proto::v1::{NodeCertificate, NodeStatus};

use crate::base::exit::{Exit, Result};
use crate::base::output::{Output, hex};
use crate::base::time::rfc3339;
use crate::operations::cluster::status::days_left;
use crate::session::{During, Session};
use crate::terminal::args::Global;

/// `cert status` asks for a renewal once a certificate has fewer days left than this. That leaves time to notice a
/// forgotten renewal.
const RENEWAL_DAYS: u64 = 21;

/// Runs `cert status`, and returns the exit code.
pub async fn status(global: &Global, out: Output) -> Result<u8> {
    let nodes = Session::open(global, out)?.client.status(None).await.during("cert status")?.nodes;
    let all = nodes.iter().flat_map(|node| node.certificates.iter().map(move |certificate| (node, certificate)));
    let soon = all.clone().any(|(_, certificate)| days_left(certificate) < RENEWAL_DAYS);
    if out.json {
        out.object(
            "cert_status",
            json!({ "certificates": all.map(certificate_json).collect::<Vec<_>>(), "renew": soon }),
        )?;
    } else {
        let rows: Vec<_> = all.map(certificate_row).collect();
        out.table(&[("node", 0), ("port", 0), ("ends", 1), ("days left", 0), ("fingerprint", 2)], &rows)?;
    }
    // A node that is down is listed with its last report, which may be outdated.
    let unchecked: Vec<_> = nodes.iter().filter(|node| !node.reachable || node.certificates.is_empty()).collect();
    for node in &unchecked {
        out.notify(format!("{} has not reported its current certificates, because it is down", node.name));
    }
    if soon {
        out.notify(format!(
            "a certificate expires in less than {RENEWAL_DAYS} days\nnext: run `unibus-node plan --renew \
             certificates`, and then `unibus-node install cluster.toml`"
        ));
    }

    let exit = match (soon, unchecked.is_empty()) {
        (true, _) => Exit::Failed,
        (false, false) => Exit::Partly,
        (false, true) => Exit::Done,
    };
    Ok(exit.number())
}

fn certificate_row((node, certificate): (&NodeStatus, &NodeCertificate)) -> Vec<String> {
    let (ends, left) = (rfc3339(certificate.expires_ms), days_left(certificate).to_string());
    vec![node.name.clone(), certificate.port.clone(), ends, left, hex(&certificate.fingerprint)]
}

fn certificate_json((node, certificate): (&NodeStatus, &NodeCertificate)) -> Value {
    json!({
        "node": node.name,
        "port": certificate.port,
        "ends": rfc3339(certificate.expires_ms),
        "days_left": days_left(certificate),
        "fingerprint": hex(&certificate.fingerprint),
    })
}
