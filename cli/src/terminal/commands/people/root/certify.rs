//! Certifies the users who lack a certificate, once a person has confirmed the keys and rights that the nodes report.

use unibus_client::{ErrorCode, Unibus};
use unibus_proto::id::Handle;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::UserCertificate;

use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, count};
use crate::base::warning::{Warning, WarningCode};
use crate::operations::people::key_uses::describe_certificate;
use crate::operations::people::root::former_root_warning;
use crate::session::During;
use crate::terminal::args::Global;
use crate::terminal::confirm_loss;

const STEP: &str = "certify users";

/// The outcome of certifying users and rooms.
#[derive(Default)]
pub struct Outcome {
    /// Names of the users who were certified.
    pub users: Vec<String>,
    /// Subjects of the rooms that were certified.
    pub rooms: Vec<String>,
    /// Names of the users who remain uncertified, because their key was refused or not confirmed.
    pub uncertified: Vec<String>,
}

/// Certifies the `named` users who lack a certificate, or all such users if `named` is empty. Asks for confirmation
/// first. If the root `is_replaced`, it may have been stolen, so `--yes` does not vouch for a key that is only reported.
pub async fn certify_uncertified_users(
    bus: &Unibus,
    named: &[Handle],
    is_replaced: bool,
    global: &Global,
    out: Output,
) -> Result<Outcome> {
    let client = bus.client();
    client.check_can_certify(STEP).await.during(STEP)?;
    let mut reported = client.list_uncertified().await.during(STEP)?;
    reported.retain(|it| named.is_empty() || named.iter().any(|user| user.as_str() == it.user));

    let mut outcome = Outcome::default();
    let mut shown = Vec::new();
    for reported in reported {
        let (user, certificate) = validate_proposed_certificate(reported)?;
        let warning = former_root_warning(client, &user).await;
        warning.iter().cloned().for_each(|warning| out.warn(warning));
        if warning.is_some() && !named.contains(&user) {
            out.warn(
                WarningCode::LeftOut
                    .with(format!("{user} is not certified unless you name it: unibusctl trust init --user {user}")),
            );
            outcome.uncertified.push(certificate.user);
            continue;
        }
        let origin = match bus.keys().known(&user).await.during(STEP)? {
            Some(known) if certificate.key_fingerprint[..] != known.fingerprint => {
                out.warn(other_key_warning(&user));
                outcome.uncertified.push(certificate.user);
                continue;
            }
            Some(_) => "this device knows the key",
            None if is_replaced && global.yes && !named.contains(&user) => {
                out.warn(WarningCode::LeftOut.with(format!(
                    "{} is not certified, because only the nodes name this key, and the earlier root may have added \
                     it; if it is genuine: unibusctl trust init --user {user}",
                    describe_certificate(&certificate)
                )));
                outcome.uncertified.push(certificate.user);
                continue;
            }
            None => "only the nodes name this key",
        };
        out.notify(format!("{} ({origin})", describe_certificate(&certificate)));
        shown.push(certificate);
    }
    if shown.is_empty() {
        return Ok(outcome);
    }

    let number = count(shown.len() as u64, "user");
    let consequence = format!(
        "check these rights, and compare each fingerprint with that user's `unibusctl whoami`; all clients will trust \
         the {number} above"
    );
    if let Err(failure) = confirm_loss(global, out, &consequence, "certify") {
        out.notify(format!("{}\nto certify only some of them: unibusctl trust init --user NAME", failure.message));
        outcome.uncertified.extend(shown.into_iter().map(|certificate| certificate.user));
        return Ok(outcome);
    }
    for certificate in shown {
        let user = certificate.user.clone();
        client.certify(certificate).await.during(format!("certify {user}"))?;
        outcome.users.push(user);
    }
    out.hint(format!("certified {number}"));
    Ok(outcome)
}

/// Returns the warning for a user who stays uncertified, because this device knows another key than the nodes report.
pub fn other_key_warning(user: &Handle) -> Warning {
    WarningCode::UserKeyChanged.with(format!(
        "{user} is not certified, because the nodes report another key than this device knows; ask {user} for their \
         device id, run `unibusctl device verify ID {user}`, and repeat this command"
    ))
}

/// Validates the unsigned user certificate that a node proposes, and drops all fields that the admin does not see
/// before signing. Rejects malformed names, keys and filters, with which a node could fake what the terminal shows.
pub fn validate_proposed_certificate(reported: UserCertificate) -> Result<(Handle, UserCertificate)> {
    let UserCertificate { user, key_fingerprint, is_admin, creates, .. } = reported;
    let has_filters = creates.iter().all(|filter| filter.parse::<SubjectFilter>().is_ok());
    let handle =
        user.parse::<Handle>().ok().filter(|_| has_filters && key_fingerprint.len() == 32).ok_or_else(|| {
            let message = format!("{STEP}: a node reports an invalid name, key or filter for {user:?}");
            Failure::of_code(ErrorCode::Corrupt, message).remedy("distrust that node, and choose another with --node")
        })?;
    Ok((handle, UserCertificate { user, key_fingerprint, is_admin, creates, ..UserCertificate::default() }))
}
