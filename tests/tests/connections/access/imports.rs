//! An import ends when its activation is revoked or expires, while its subscribers stay connected.

use std::time::Duration;

use natterjack_tests::{Outcome, Server, run_within, within};
use nkeys::KeyPair;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::callouts::LIFE_S;
use super::setup::{LIMIT, TEST_LIMIT, start};
use super::wire::{Credentials, Listener, Wire};
use crate::operator::tokens::{self, Operator, unix_s};

/// `shop` exports the stream `prices` and the service `orders` by activation, and `end` and `done` to everybody.
struct Accounts {
    operator: Operator,
    shop: KeyPair,
    partner: KeyPair,
    imports: Vec<Value>,
}

impl Accounts {
    fn new(claims: &Value) -> Outcome<Self> {
        let (shop, partner) = (KeyPair::new_account(), KeyPair::new_account());
        let import = |subject, kind| json!({"account": shop.public_key(), "subject": subject, "type": kind});
        let mut imports = vec![import("end", "stream"), import("done", "service")];
        for (subject, kind) in [("prices", "stream"), ("orders", "service")] {
            let (nats, mut import) = (json!({"subject": subject, "kind": kind}), import(subject, kind));
            import["token"] =
                tokens::token(&shop, &partner.public_key(), "activation", nats, claims.clone())?.into();
            imports.push(import);
        }
        Ok(Self {
            operator: Operator::default(),
            shop,
            partner,
            imports,
        })
    }

    fn config(&self, revocations: &Value) -> Outcome<String> {
        let exports = json!([
            {"subject": "end", "type": "stream"},
            {"subject": "done", "type": "service"},
            {"subject": "prices", "type": "stream", "token_req": true, "revocations": revocations},
            {"subject": "orders", "type": "service", "token_req": true, "revocations": revocations},
        ]);
        let shop = self.operator.account(&self.shop, json!({"exports": exports}))?;
        let partner = self
            .operator
            .account(&self.partner, json!({"imports": self.imports}))?;
        self.operator
            .config(&[(&self.shop, &shop), (&self.partner, &partner)])
    }
}

async fn subscriber(server: &Server, account: &KeyPair, subjects: [&str; 2]) -> Outcome<Wire> {
    let key = KeyPair::new_user();
    let credentials = Credentials::signed(
        json!({"jwt": tokens::user(account, &key, json!({}), json!({}))?}),
        &key,
    );
    let stream = TcpStream::connect(server.address()).await?;
    let mut wire = Wire::log_in(stream, Listener::Client, None, &credentials)
        .await?
        .ok_or("refused")?;
    for subject in subjects {
        wire.subscribe(subject, None).await;
    }
    assert!(wire.answers().await);
    Ok(wire)
}

/// The messages that cross by activation.
async fn crossing(shop: &mut Wire, partner: &mut Wire) -> Outcome<Vec<String>> {
    for (to_partner, to_shop) in [("prices", "orders"), ("end", "done")] {
        shop.publish(to_partner, None).await;
        partner.publish(to_shop, None).await;
    }
    Ok([partner.until("end").await?, shop.until("done").await?].concat())
}

async fn until_nothing_crosses(shop: &mut Wire, partner: &mut Wire) -> Outcome {
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    while !crossing(shop, partner).await?.is_empty() {
        ticks.tick().await;
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn an_activation_is_revoked_or_expires() -> Outcome {
    run_within(TEST_LIMIT, async {
        for is_revoked in [true, false] {
            let life_s = if is_revoked { 3600 } else { LIFE_S };
            let accounts = Accounts::new(&json!({"exp": unix_s() + life_s}))?;
            let mut server = start(&None, &accounts.config(&json!({}))?).await?;
            let mut shop = subscriber(&server, &accounts.shop, ["orders", "done"]).await?;
            let mut partner = subscriber(&server, &accounts.partner, ["prices", "end"]).await?;
            assert_eq!(crossing(&mut shop, &mut partner).await?, ["prices", "orders"]);
            if is_revoked {
                let revocations = json!({accounts.partner.public_key(): unix_s()});
                server.reload(&accounts.config(&revocations)?).await?;
            } else {
                within(
                    "the expiry",
                    LIMIT,
                    until_nothing_crosses(&mut shop, &mut partner),
                )
                .await?;
            }
            assert_eq!(crossing(&mut shop, &mut partner).await?, [""; 0]);
        }
        Ok(())
    })
}
