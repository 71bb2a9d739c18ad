//! The command `verify`, which compares the contents of all replicas.

use serde_json::{Value, json};
use unibus_proto::id::GroupId;
use unibus_proto::v1::{ReplicaContent, VerifyResponse};

use crate::base::exit::{Exit, Result};
use crate::base::output::{Column, Output, hex};
use crate::operations::Summary;
use crate::operations::cluster::verify::{compare, rows, summary, verdict};
use crate::terminal::args::Global;
use crate::terminal::context;

const COLUMNS: [Column<'_>; 6] =
    [("group", 0), ("index", 3), ("replicas", 1), ("segments", 4), ("hash", 2), ("verdict", 0)];

/// Runs `verify`, which compares the data of all replicas. Returns an exit code that tells whether they agree.
pub async fn run(global: &Global, out: Output) -> Result<u8> {
    let found = compare(&context(global, out)?).await?;
    let exit = verdict(&found);
    if out.json {
        out.object("verify", verification_json(&found, exit))?;
        return Ok(exit.number());
    }
    out.table(&COLUMNS, &rows(&found))?;
    out.summary(&Summary { lines: Vec::new(), ..summary(&found) })?;
    Ok(exit.number())
}

fn verification_json(found: &VerifyResponse, exit: Exit) -> Value {
    let segments = |replica: &ReplicaContent| -> Vec<Value> {
        let segments = replica.segments.iter();
        segments.map(|it| json!({ "id": it.id, "length": it.length, "hash": hex(&it.hash) })).collect()
    };
    let replica = |replica: &ReplicaContent| {
        json!({
            "node_id": replica.node_id,
            "name": replica.name,
            "missing": if replica.missing.is_empty() { Value::Null } else { replica.missing.as_str().into() },
            "state_hash": hex(&replica.state_hash),
            "segments": segments(replica),
        })
    };
    json!({
        "same": exit == Exit::Done,
        "differs": exit == Exit::Failed,
        "groups": found.groups.iter().map(|group| json!({
            "group": group.group,
            "name": GroupId(group.group).to_string(),
            "index": group.index,
            "differences": group.differences,
            "missing": group.missing,
            "replicas": group.replicas.iter().map(replica).collect::<Vec<_>>(),
        })).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use unibus_proto::v1::GroupVerification;

    use super::*;

    fn group(differences: &[&str], missing: &[&str]) -> GroupVerification {
        let texts = |texts: &[&str]| texts.iter().map(|text| text.to_string()).collect();
        let replica = |id: u64| ReplicaContent {
            node_id: id,
            name: format!("n{id}"),
            state_hash: vec![0xab; 32].into(),
            ..ReplicaContent::default()
        };
        let silent = ReplicaContent { missing: "silent".into(), ..replica(3) };
        GroupVerification {
            group: 1,
            index: 300,
            differences: texts(differences),
            missing: texts(missing),
            replicas: vec![replica(1), replica(2), silent],
        }
    }

    #[test]
    fn a_difference_outweighs_a_node_that_could_not_be_asked() {
        let found = |groups| VerifyResponse { groups };
        assert_eq!(verdict(&found(vec![group(&[], &[])])), Exit::Done);
        assert_eq!(verdict(&found(vec![group(&[], &[]), group(&[], &["n3"])])), Exit::Partly);
        assert_eq!(verdict(&found(vec![group(&[], &["n3"]), group(&["n2"], &[])])), Exit::Failed);
    }

    #[test]
    fn a_row_tells_index_replicas_and_hash() {
        let found = VerifyResponse { groups: vec![group(&["x"], &[])] };
        assert_eq!(rows(&found)[0], ["s1", "300", "2 of 3", "0", "abababababababab", "DIFFERS"]);
        let value = verification_json(&found, Exit::Failed);
        assert_eq!((&value["same"], &value["differs"]), (&false.into(), &true.into()));
        assert_eq!(value["groups"][0]["replicas"][2]["missing"], "silent");
        assert_eq!(value["groups"][0]["replicas"][0]["missing"], Value::Null);
    }
}
