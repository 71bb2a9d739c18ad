//! Verifies the signatures of messages that are published to signed rooms, so that a message that readers would refuse
//! is neither stored nor sent.

use unibus_machine::not_signed;
use unibus_proto::limits::PRODUCER_QUESTION;
use unibus_proto::message_signature::Content;
use unibus_proto::v1::{MessageSignature, PublishRequest};
use unibus_raft_store::env::Env;
use unibus_trust::verify_message;

use crate::service::permit::Permit;
use crate::service::{Caller, Failure, Outcome, Service};

impl<E: Env> Service<E> {
    /// Verifies the signatures of the messages in a publish request, if the room requires signed messages.
    pub(super) fn check_signatures(&self, caller: &Caller, permit: &Permit, request: &PublishRequest) -> Outcome<()> {
        // The message that asks for a producer's next number is never stored, but an ephemeral room would send it.
        let is_question = request.first_number == PRODUCER_QUESTION && !Self::is_ephemeral(permit);
        if is_question || !permit.row.policy.is_some_and(|policy| policy.sign) {
            return Ok(());
        }
        let (user, device) = caller.user()?;
        let cluster = self.inner.parts.identity.cluster;
        for message in request.messages.iter().filter(|message| !message.part) {
            let (signature, headers) = MessageSignature::of_headers(&message.headers).ok_or_else(not_signed)?;
            let content = Content { cluster, room: permit.room, headers, body: &message.body };
            let fingerprint = verify_message(content, user, device, &signature)?;
            if !permit.accepts_signer(&fingerprint) {
                let message = format!(
                    "publish to {}: the room's roster has another key for {user}, so readers would refuse the message; \
                     ask an admin of the room to remove {user} and add {user} again",
                    permit.row.subject
                );
                return Err(self.advise_if_no_admin(permit.shard, permit.room, Failure::forbidden(message)));
            }
        }
        Ok(())
    }
}
