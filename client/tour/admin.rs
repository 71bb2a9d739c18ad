use unibus_client::proto::files::PublicCard;
use unibus_client::proto::v1::UserRole;
use unibus_client::{Error, Unibus};

pub async fn hire(admin: &Unibus, card: &PublicCard) -> Result<Vec<String>, Error> {
    admin.client().add_user(card, UserRole::Member).await?;
    let users = admin.client().list_users().await?;
    Ok(users.into_iter().map(|user| user.handle).collect())
}
