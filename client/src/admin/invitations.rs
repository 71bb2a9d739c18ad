//! The calls about invitations. [`Sealer`](crate::e2e::Sealer) makes invitations and joins their rooms, because that
//! needs verified rosters.

use std::sync::Arc;

use futures::future::BoxFuture;
use prost::Message as _;
use unibus_host::files::InvitationToken;
use unibus_macros::compiled_once;
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::v1::invitation_service_client::InvitationServiceClient;
use unibus_proto::v1::{self, Acceptance, RoomInvitation, RoomInvitationProof, RosterEvent, RosterOp, Signed};
use unibus_trust::access::{AccessLog, Head, Sealer, seal};

use crate::rpc::access::Plan;
use crate::rpc::rooms::ROSTER_CONFLICTS_MAX;
use crate::transport::core::{CallFuture, Rpc};
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode};

unary!(
    invitation_create,
    "InvitationService/CreateInvitation",
    v1::CreateInvitationRequest,
    v1::CreateInvitationResponse
);
unary!(read invitation_get, "InvitationService/GetInvitation", v1::GetInvitationRequest, v1::GetInvitationResponse);
unary!(
    invitation_withdraw,
    "InvitationService/WithdrawInvitation",
    v1::WithdrawInvitationRequest,
    v1::WithdrawInvitationResponse
);

/// The maximum number of attempts to seal an acceptance at the log's head. In each round, one of the people who join at
/// the same moment succeeds.
const ACCEPT_ATTEMPTS_MAX: u32 = 200;

#[compiled_once]
impl Client {
    /// Accepts an invitation, which registers this client's identity as the invited user. It must be the identity's
    /// first call. It can be repeated only with the same identity, so save the identity first. Afterwards, call
    /// [`Sealer::join_rooms`](crate::e2e::Sealer::join_rooms).
    pub async fn accept_invitation(&self, token: &InvitationToken) -> Result<(), Error> {
        let identity = self.identity();
        let user_signer = identity.user_signer().filter(|_| identity.handle == token.user).ok_or_else(|| {
            let message = format!("accept an invitation: expected an identity of {} with its user key", token.user);
            Error::new(ErrorCode::Invalid, message)
        })?;
        let user_key = bytes::Bytes::copy_from_slice(identity.user_key.as_bytes());
        let acceptance = Acceptance { user: token.user.to_string(), user_key: user_key.clone() };
        let acceptance = Signed::sign(token.cluster, &acceptance, &[&token.key, user_signer]);
        let accept = v1::AccessAccept { user: token.user.to_string(), user_key };

        // The invitee cannot read the log yet, and learns its head from the answer to the first attempt.
        let mut head = Head::default();
        for _ in 0..ACCEPT_ATTEMPTS_MAX {
            let sealer = Sealer::Invitee { invitation_key: &token.key, user_key: user_signer };
            let changes = vec![accept.clone().into()];
            let record = seal(token.cluster, head, token.user.as_str(), self.core.cluster_ms(), changes, sealer);
            let request = v1::AcceptInvitationRequest {
                acceptance: Some(acceptance.clone()),
                record: record.encode_to_vec().into(),
            };
            let attempt = |rpc: Rpc| -> CallFuture<_> {
                let request = request.clone();
                Box::pin(async move { InvitationServiceClient::new(rpc.channel).accept_invitation(request).await })
            };
            let answer = self.core.call_anonymously(&self.core.target(Target::Any), attempt).await?;
            let Some(current) = answer.retry_after else { return Ok(()) };
            head = Head::parse(&current).map_err(|why| Error::new(ErrorCode::VersionSkew, why.message))?;
        }
        let message = "accept an invitation: other changes of access came first at every attempt; try again";
        Err(Error::new(ErrorCode::Overloaded, message))
    }

    /// Stores a signed invitation together with the entry of the access log that opens it.
    pub(crate) async fn create_invitation(&self, invitation: Signed, change: v1::AccessInvite) -> Result<(), Error> {
        let store = |record: v1::AccessRecord| -> BoxFuture<'_, _> {
            let request = v1::CreateInvitationRequest {
                request_id: self.request_id(),
                invitation: Some(invitation.clone()),
                actor: Some(self.identity().actor_proof(self.cluster_id())),
                record: record.encode_to_vec().into(),
            };
            Box::pin(
                async move { self.core.invitation_create(&self.core.target(Target::Any), request).await.map(drop) },
            )
        };
        self.append_through(&format!("invite {}", change.user), change.clone().into(), &store).await
    }

    pub(crate) async fn fetch_invitation(&self, user: &Handle) -> Result<v1::GetInvitationResponse, Error> {
        let request = v1::GetInvitationRequest { user: user.to_string() };
        self.core.invitation_get(&self.core.target(Target::Any), request).await
    }

    pub(crate) async fn withdraw_invitation(&self, user: &Handle) -> Result<(), Error> {
        let Some(signer) = self.client_for_loss().await? else {
            let request = v1::WithdrawInvitationRequest { request_id: self.request_id(), user: user.to_string() };
            return self.core.invitation_withdraw(&self.core.target(Target::Any), request).await.map(drop);
        };
        let step = &format!("withdraw the invitation of {user}");
        let plan = |log: Arc<AccessLog>| -> BoxFuture<'_, _> {
            Box::pin(async move {
                self.check_admin_in(step, &log)?;
                if log.invitation(user.as_str()).is_some() {
                    return Ok(Plan::Changes(vec![v1::AccessWithdraw { user: user.to_string() }.into()]));
                }
                let (code, why) = match log.user(user.as_str()) {
                    Some(_) => (
                        ErrorCode::AlreadyExists,
                        format!("{user} is a user already; run: unibusctl user revoke {user}"),
                    ),
                    None => (ErrorCode::UserNotFound, "no invitation is open for that name".into()),
                };
                Err(Error::new(code, format!("{step}: {why}")))
            })
        };
        signer.change_access(step, &plan).await.map(drop)
    }

    /// Adds this user to the room of an invitation, unless the user is a member already.
    pub(crate) async fn join_invited_room(
        &self,
        token: &InvitationToken,
        invitation: &RoomInvitation,
        proof: RoomInvitationProof,
    ) -> Result<(), Error> {
        let identity = self.identity();
        let mut resigns = 0;
        loop {
            let heads = self.fetch_invitation(&identity.handle).await?.heads;
            let head = heads.into_iter().find(|head| head.room_id == invitation.room_id).ok_or_else(|| {
                let message = format!("the room was removed, or {} is no longer its admin", invitation.actor_user);
                Error::new(ErrorCode::RoomNotFound, message)
            })?;
            if head.is_member {
                return Ok(());
            }
            let event = RosterEvent {
                room_id: head.room_id,
                height: head.height.saturating_add(1),
                previous_hash: head.hash,
                op: RosterOp::Add.into(),
                subject_user: identity.handle.to_string(),
                subject_key_fingerprint: sha256(identity.user_key.as_bytes()).to_vec().into(),
                role: invitation.role,
                invitation: Some(Box::new(proof.clone())),
                ..RosterEvent::default()
            };
            let (mut event, actor) = self.sign_event(event).await?;
            event.add_signature::<RosterEvent>(token.cluster, &token.key);
            let request = v1::AppendRosterRequest { event: Some(event), actor: Some(actor) };
            match self.core.append_roster(&self.core.target(Target::Any), request).await {
                Err(error) if error.code == ErrorCode::SequenceMismatch && resigns < ROSTER_CONFLICTS_MAX => {
                    resigns += 1
                }
                answer => return answer.map(drop),
            }
        }
    }
}
