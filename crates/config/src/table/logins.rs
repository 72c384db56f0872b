//! Keys of `auth_callout` and `proxies`.

use natterjack_auth::jwt::callout::Callout;
use natterjack_auth::nkey;
use natterjack_auth::proxy::Proxies;
use natterjack_conf::Value;
use natterjack_text::go::quote;

use super::access::Draft;
use super::{Key, Reload, Section};
use crate::loader::walk::Diagnostics;
use crate::sections::logins as read;

/// Reads an nkey that `is_valid` accepts.
fn key(value: &Value, what: &str, is_valid: fn(&str) -> bool, f: &mut Diagnostics) -> Option<String> {
    let key = f.text(value)?;
    if is_valid(&key) {
        return Some(key);
    }
    f.error(value, format!("Expected callout {what}, got {}", quote(&key)));
    None
}

pub(crate) static CALLOUT: Section<Draft<Callout>> = Section {
    title: "authorization.auth_callout",
    place: "authorization { auth_callout { … } }",
    about: "Delegates authentication to a service: see [Security](security.md#auth-callout-a-service-decides).",
    keys: &[
        Key {
            names: &["issuer"],
            default: "",
            example: "ADLGEVANYDKDQ6WYXPNBEGVUURXZY4LLLK5BJPOUDN6NGNXLNH4ATPWR",
            reload: Reload::Live,
            about: "Public key of an account, with which the service signs its answers. Required.",
            read: |_, value, draft, f| {
                let issuer = key(
                    value,
                    "user to be a valid public account nkey",
                    nkey::is_account,
                    f,
                );
                draft.put(issuer, |callout| &mut callout.issuer);
            },
        },
        Key {
            names: &["account", "acc"],
            default: "\"$G\"",
            example: "AUTH",
            reload: Reload::Live,
            about: "The account in which the service listens.",
            read: |_, value, draft, f| draft.put(f.text(value), |callout| &mut callout.account),
        },
        Key {
            names: &["auth_users", "users"],
            default: "",
            example: "[ auth ]",
            reload: Reload::Live,
            about: "Users, by name or key, that bypass the callout, including the service itself. Required.",
            read: |_, value, draft, f| {
                draft.put(read::names("auth_users field", value, f), |callout| {
                    &mut callout.auth_users
                });
            },
        },
        Key {
            names: &["xkey", "key"],
            default: "",
            example: "XBUJMZHVOPQ2SK5VD3TY4VNBPVU2YFGRLK6EFPEPSMVDUYEBSROWZCEA",
            reload: Reload::Live,
            about: "Public curve key of the service: requests are encrypted for it.",
            read: |_, value, draft, f| {
                let xkey = key(value, "xkey to be a valid public xkey", nkey::is_curve, f);
                draft.put(xkey.map(Some), |callout| &mut callout.xkey);
            },
        },
        Key {
            names: &["allowed_accounts"],
            default: "",
            example: "[ APP ]",
            reload: Reload::Live,
            about: "Accounts whose configured users go through the callout; all by default.",
            read: |_, value, draft, f| {
                let accounts = read::names("allowed accounts field", value, f);
                draft.put(accounts, |callout| &mut callout.allowed_accounts);
            },
        },
    ],
};

pub(crate) static PROXIES: Section<Proxies> = Section {
    title: "proxies",
    place: "proxies { … }",
    about: "Proxies identify themselves by a signature in CONNECT (`proxy_sig`).",
    keys: &[Key {
        names: &["trusted"],
        default: "",
        example: "[ { key: UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4 } ]",
        reload: Reload::Live,
        about: "Public keys of the trusted proxies. Removing one disconnects its clients.",
        read: |_, value, proxies, f| proxies.trusted = read::trusted(value, f),
    }],
};
