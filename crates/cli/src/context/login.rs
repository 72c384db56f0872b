//! As whom a command connects. A login comes whole from one place: the flags, else the environment, else the context.
//! Only a password, seed or key may come from another place than its user, JWT or certificate.

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use natterjack_client::ConnectOptions;
use serde::{Deserialize, Serialize};

use super::urls;
use crate::files;

/// The login fields of a context. An empty one is not set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Login {
    pub(crate) token: String,
    pub(crate) user: String,
    pub(crate) password: String,
    pub(crate) creds: String,
    pub(crate) nkey: String,
    pub(crate) user_jwt: String,
    pub(crate) user_seed: String,
    pub(crate) cert: String,
    pub(crate) key: String,
}

/// The server URLs and the login from one place. They are merged together, since a URL can contain a login.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Source {
    pub(super) url: String,
    pub(super) login: Login,
}

impl Source {
    /// Reads the settings from `value`, which looks them up by the names of their flags.
    pub(super) fn read<'a>(value: impl Fn(&str) -> Option<&'a str>) -> Self {
        let text = |flag| value(flag).unwrap_or_default().to_owned();
        let login = Login {
            token: text("token"),
            user: text("user"),
            password: text("password"),
            creds: text("creds"),
            nkey: text("nkey"),
            user_jwt: text("jwt"),
            user_seed: text("seed"),
            cert: text("tlscert"),
            key: text("tlskey"),
        };
        Self {
            url: text("server"),
            login,
        }
    }

    /// Whether it has a login other than a certificate.
    pub(super) fn has_credentials(&self) -> bool {
        urls::has_login(&self.url) || !self.login.kinds().is_empty()
    }

    /// Whether it says as whom to connect.
    pub(super) fn has_identity(&self) -> bool {
        self.has_credentials() || !self.login.cert.is_empty()
    }

    /// Merges it with a source of lower precedence.
    pub(super) fn over(mut self, mut lower: Self) -> Self {
        let replaces_login = self.has_identity();
        let pairs = self.login.pairs().into_iter().zip(lower.login.pairs());
        for ((name, secret), (lower_name, lower_secret)) in pairs {
            if !secret.is_empty() {
                lower_secret.clone_from(secret);
                if name.is_empty() {
                    name.clone_from(lower_name);
                }
            } else if !name.is_empty() && (lower_name.is_empty() || *lower_name == *name) {
                secret.clone_from(lower_secret);
            }
        }
        if replaces_login {
            lower.url = urls::without_logins(&lower.url);
            lower.login = self.login;
        }
        // Naming the same servers again must not drop the login in their URLs.
        let keeps_login = urls::has_login(&lower.url) && urls::are_same_servers(&self.url, &lower.url);
        if !self.url.is_empty() && !keeps_login {
            lower.url = self.url;
        }
        lower
    }
}

impl Login {
    /// The fields that name an identity, each with the secret that proves it.
    const fn pairs(&mut self) -> [(&mut String, &mut String); 3] {
        [
            (&mut self.user, &mut self.password),
            (&mut self.user_jwt, &mut self.user_seed),
            (&mut self.cert, &mut self.key),
        ]
    }

    /// The kinds of login that are set. A certificate is not among them, as it combines with each.
    fn kinds(&self) -> Vec<&'static str> {
        let all = [
            ("a user", &self.user),
            ("a token", &self.token),
            ("a credentials file", &self.creds),
            ("an nkey", &self.nkey),
            ("a JWT", &self.user_jwt),
        ];
        let set = all.into_iter().filter(|(_, value)| !value.is_empty());
        set.map(|(kind, _)| kind).collect()
    }

    /// Fails if a part of the login would be ignored, or if the server at `url` would choose between two logins.
    pub(crate) fn check(&self, url: &str) -> anyhow::Result<()> {
        for (name, secret, problem) in [
            (&self.user, &self.password, "a password needs a user"),
            (
                &self.user_jwt,
                &self.user_seed,
                "a seed needs a JWT; a seed alone is given with --nkey",
            ),
            (&self.cert, &self.key, "a TLS key needs a certificate"),
        ] {
            ensure!(secret.is_empty() || !name.is_empty(), "{problem}");
        }
        let mut kinds = self.kinds();
        let is_repeated =
            |login: &String| *login == self.token || *login == format!("{}:{}", self.user, self.password);
        if urls::login(url)?.is_some_and(|login| !is_repeated(&login)) {
            kinds.push("a login in the URL");
        }
        match kinds.as_slice() {
            [] | [_] => Ok(()),
            [_, _] if self.has_sentinel()? => Ok(()),
            _ => bail!(
                "there is more than one login: {}; give only one",
                kinds.join(" and ")
            ),
        }
    }

    /// Whether the only key is a JWT that may publish nothing. Such a JWT passes a password or token to an auth callout.
    fn has_sentinel(&self) -> anyhow::Result<bool> {
        let text = match (&*self.creds, &*self.user_jwt, &*self.nkey) {
            (creds, "", "") if !creds.is_empty() => read_credentials(creds)?,
            ("", jwt, "") if !jwt.is_empty() => files::key_or_file(&resolve_secret(jwt)?)?,
            _ => return Ok(false),
        };
        let claims = crate::tools::jwt::claims(crate::tools::jwt::find(&text)?)?;
        let denied = claims["nats"]["pub"]["deny"].as_array();
        Ok(denied.is_some_and(|subjects| subjects.iter().any(|subject| subject == ">")))
    }

    /// Reads the login's files and secrets, and adds them to `options`.
    pub(crate) fn add_to(&self, mut options: ConnectOptions) -> anyhow::Result<ConnectOptions> {
        if !self.cert.is_empty() {
            ensure!(!self.key.is_empty(), "a client certificate needs its key");
            options = options.add_client_certificate(&self.cert, &self.key);
        }
        if !self.user.is_empty() {
            options = options.user_password(&self.user, resolve_secret(&self.password)?);
        }
        if !self.token.is_empty() {
            options = options.token(resolve_secret(&self.token)?);
        }
        if !self.creds.is_empty() {
            let credentials = options.credentials(&read_credentials(&self.creds)?);
            options = credentials.with_context(|| describe(&self.creds).to_owned())?;
        }
        if !self.nkey.is_empty() {
            let text = read_credentials(&self.nkey)?;
            let seed = find_seed(&text)
                .with_context(|| format!("{} does not contain a seed", describe(&self.nkey)))?;
            options = options.nkey(seed);
        }
        if !self.user_jwt.is_empty() {
            ensure!(!self.user_seed.is_empty(), "a JWT needs its seed");
            let jwt = files::key_or_file(&resolve_secret(&self.user_jwt)?)?;
            let seed = files::key_or_file(&resolve_secret(&self.user_seed)?)?;
            let seed = find_seed(&seed).context("the file of the seed does not contain one")?;
            options = options.jwt_and_seed(crate::tools::jwt::find(&jwt)?, seed);
        }
        Ok(options)
    }

    /// Makes the paths absolute, so that a saved context names the same files in every directory.
    pub(crate) fn make_paths_absolute(&mut self) {
        let Self {
            creds,
            nkey,
            user_jwt,
            user_seed,
            cert,
            key,
            ..
        } = self;
        for field in [creds, nkey, user_jwt, user_seed, cert, key] {
            if std::path::Path::new(field.as_str()).is_file()
                && let Ok(path) = std::path::absolute(field.as_str())
                && let Some(path) = path.to_str()
            {
                path.clone_into(field);
            }
        }
    }

    /// Replaces the paths of the credentials and the nkey with the contents of their files.
    pub(crate) fn embed(&mut self) -> anyhow::Result<()> {
        for field in [&mut self.creds, &mut self.nkey] {
            if !field.is_empty() {
                *field = format!("data:;base64,{}", STANDARD.encode(read_credentials(field)?));
            }
        }
        Ok(())
    }
}

fn find_seed(text: &str) -> Option<&str> {
    let mut lines = text.split(['\r', '\n']).map(str::trim);
    lines.find(|line| line.starts_with('S') && line.len() >= 58)
}

/// Reads credentials from a path, a `file://` URL or an embedded `data:` URL. Lines may end in CR alone.
fn read_credentials(location: &str) -> anyhow::Result<String> {
    let text = match location.strip_prefix("data:") {
        Some(data) => {
            let bytes = STANDARD.decode(data.rsplit(',').next().unwrap_or_default());
            natterjack_text::decode(&bytes.context("the embedded credentials are not valid base64")?)?
        }
        None => files::read_text(location.strip_prefix("file://").unwrap_or(location))?,
    };
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Names credentials for display, without exposing embedded data.
fn describe(location: &str) -> &str {
    if files::is_secret(location) {
        "embedded credentials"
    } else {
        location
    }
}

/// Resolves a secret given as `env://NAME`, as `file://PATH` or literally.
fn resolve_secret(text: &str) -> anyhow::Result<String> {
    let secret = if let Some(name) = text.strip_prefix("env://") {
        let value = std::env::var(name).ok();
        value.with_context(|| format!("the environment variable {name} is not set, or is not text"))?
    } else if let Some(path) = text.strip_prefix("file://") {
        files::read_text(path)?.trim_end().to_owned()
    } else {
        return Ok(text.to_owned());
    };
    // A server may take an empty secret for no login, and use its default user.
    ensure!(!secret.is_empty(), "{text} is empty");
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::*;

    /// Parses `flag=value` words.
    fn source(text: &str) -> Source {
        Source::read(|flag| {
            text.split(' ')
                .find_map(|word| word.strip_prefix(flag)?.strip_prefix('='))
        })
    }

    /// One login of each kind, with `@@` in the place of a name.
    const LOGINS: [&str; 7] = [
        "user=@@ password=@@",
        "token=@@",
        "creds=@@",
        "nkey=@@",
        "jwt=@@ seed=@@",
        "tlscert=@@ tlskey=@@",
        "server=nats://@@:p@h",
    ];

    #[test]
    fn each_login_replaces_each_other() {
        let named = |login: &str, name| source(&login.replace("@@", name));
        for upper in LOGINS {
            for lower in LOGINS {
                let merged = named(upper, "upper").over(named(lower, "lower"));
                assert_eq!(merged.login, named(upper, "upper").login, "{upper} over {lower}");
                assert!(!merged.url.contains("lower"), "{upper} over {lower}");
            }
            assert_eq!(Source::default().over(named(upper, "a")), named(upper, "a"));
        }
    }

    #[test]
    fn a_secret_may_come_from_another_place() {
        for (upper, lower, merged) in [
            (
                "password=new",
                "user=a password=old tlscert=c",
                "user=a password=new tlscert=c",
            ),
            ("user=a", "password=p", "user=a password=p"),
            ("user=a", "user=a password=p", "user=a password=p"),
            ("user=b", "user=a password=p", "user=b"),
            ("seed=s", "jwt=j", "jwt=j seed=s"),
            ("server=b", "server=a token=t", "server=b token=t"),
        ] {
            assert_eq!(
                source(upper).over(source(lower)),
                source(merged),
                "{upper} over {lower}"
            );
        }
    }

    #[test]
    fn two_logins_and_half_logins_are_refused() {
        let check = |text: &str| source(text).login.check(&source(text).url);
        let jwt = |claims: &str| format!("eyJ0.{}.c2ln", URL_SAFE_NO_PAD.encode(claims));
        let (user, sentinel) = (jwt("{}"), jwt(r#"{"nats":{"pub":{"deny":[">"]}}}"#));
        for text in [
            "user=a password=p token=t",
            "nkey=n token=t",
            "creds=c nkey=n",
            "server=a:p@h nkey=n",
            "server=a:p@h user=b password=p",
            "password=p token=t",
            "seed=s",
            "tlskey=k",
            &format!("jwt={user} token=t"),
            &format!("jwt={sentinel} nkey=n"),
        ] {
            assert!(check(text).is_err(), "{text}");
        }
        for text in [
            "user=a password=p tlscert=c tlskey=k",
            "server=a:p@h user=a password=p",
            &format!("jwt={sentinel} token=t"),
        ] {
            check(text).unwrap();
        }
    }

    #[test]
    fn credentials_may_have_any_line_end_and_a_byte_order_mark() {
        let seed = nkeys::KeyPair::new_user().seed().unwrap();
        let lines = [
            "\u{feff}-----BEGIN NATS USER JWT-----",
            "ey.x.y",
            "---",
            "-----BEGIN USER NKEY SEED-----",
            &seed,
            "---",
        ];
        for end in ["\n", "\r\n", "\r"] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), lines.join(end)).unwrap();
            let text = read_credentials(file.path().to_str().unwrap()).unwrap();
            assert!(ConnectOptions::new().credentials(&text).is_ok(), "{end:?}");
        }
    }
}
