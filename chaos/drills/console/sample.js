// The data of an invented shop, so that every page has something to show.

/** A page of each kind. */
export const PAGES = [
  "overview",
  "nodes",
  "rooms",
  "rooms/shop.orders/messages",
  "rooms/shop.orders/messages/3",
  "rooms/team.chat/conversation",
  "rooms/shop.orders/consumers",
  "rooms/shop.orders/consumers/invoices",
  "rooms/shop.config/keys",
  "rooms/shop.config/key?name=DB_HOST",
  "rooms/shop.config/locks",
  "rooms/ops.alerts/schedules",
  "rooms/team.chat/members",
  "rooms/shop.orders/settings",
  "consumers",
  "state",
  "agents",
  "organization",
  "people",
  "people/billing",
  "invitations",
  "rights",
  "audit",
  "do/room-create",
];

export async function fill(stage) {
  await stage.sh(String.raw`
    u room create shop.orders --share-history --retain-age 30d
    u room create shop.config
    u room create team.chat --share-history
    u room create ops.alerts
    u room create metrics.hosts --plaintext --retain-bytes 256MiB
    u service new billing --room shop.orders --room team.chat
    u user invite support --room team.chat >support.invitation
    u agent new scout
    u grant add billing subscribe 'metrics.>'

    u consumer put shop.orders invoices --from earliest --deliveries-max 1
    u consumer put shop.orders shipping --from earliest
    for order in 1 2 3 4 5 6 7 8; do
      currency=$([ $order = 3 ] && echo XTS || echo EUR)
      printf '{"order":%d,"total":%d.90,"currency":"%s"}\n' 4810$order $((order * 17)) $currency
    done | u pub shop.orders --lines -H source:checkout
    u consume shop.orders invoices --until-empty -- grep -q EUR || true

    echo 'Release 2.4 is on staging.' | u chat team.chat --thread release
    echo 'The invoice for order 48103 has failed: unknown currency.' |
      UNIBUS_CREDENTIALS_FILE=billing.credentials u chat team.chat
    echo 'It came from a test account. I will drop the dead letter.' | u chat team.chat
    echo 'order,total' >orders.csv
    u blob put team.chat orders.csv

    u kv put shop.config DB_HOST db1.internal
    u kv put shop.config DB_HOST db2.internal
    u kv put shop.config MAINTENANCE on --ttl 2h
    u schedule put ops.alerts digest 'daily digest' --cron '0 8 * * *' --zone Europe/Berlin
  `);
}
