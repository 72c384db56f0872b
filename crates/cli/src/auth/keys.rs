//! `auth nkey` and `auth nuid`: generates keys and IDs; signs, verifies and encrypts files. Does not use the key store.

use anyhow::{Context as _, anyhow, bail};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use nkeys::{KeyPair, KeyPairType, XKey};

use crate::files;
use crate::ids;
use crate::session::Session;
use crate::view::outln;

/// Runs the command `path`.
pub(crate) fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    match path {
        "auth nuid gen" => Ok(outln!(session, "{}", ids::unique())?),
        "auth nkey gen" => generate(session),
        "auth nkey show" => {
            let seed = seed(session.args.require("key")?)?;
            let public = if seed.starts_with("SX") {
                curve(&seed)?.public_key()
            } else {
                pair(&seed)?.public_key()
            };
            Ok(outln!(session, "{public}")?)
        }
        "auth nkey sign" => {
            let signature = pair(&seed(session.args.require("key")?)?)?.sign(&contents(session)?);
            let signature = signature.map_err(|error| anyhow!("cannot sign: {error}"))?;
            Ok(outln!(session, "{}", URL_SAFE_NO_PAD.encode(signature))?)
        }
        "auth nkey verify" => verify(session),
        "auth nkey seal" | "auth nkey unseal" => encrypt(session, path.ends_with("unseal")),
        _ => bail!("{path} is not implemented"),
    }
}

fn contents(session: &Session) -> anyhow::Result<Vec<u8>> {
    let file = session.args.require("file")?;
    std::fs::read(file).with_context(|| file.to_owned())
}

/// Extracts a key from the file `given`, or from the argument itself if it is a key.
pub(super) fn seed(given: &str) -> anyhow::Result<String> {
    let text = files::key_or_file(given)?;
    let is_key =
        |line: &&str| line.len() >= 56 && line.bytes().all(|b| b.is_ascii_uppercase() || b.is_ascii_digit());
    let key = text.split(['\r', '\n']).map(str::trim).find(is_key);
    // Do not echo the input in the error: it may be a mistyped secret.
    key.map(str::to_owned).context("no key found")
}

fn pair(key: &str) -> anyhow::Result<KeyPair> {
    let pair = if key.starts_with('S') {
        KeyPair::from_seed(key)
    } else {
        KeyPair::from_public_key(key)
    };
    pair.map_err(|error| anyhow!("invalid key: {error}"))
}

pub(super) fn curve(key: &str) -> anyhow::Result<XKey> {
    let key = if key.starts_with('S') {
        XKey::from_seed(key)
    } else {
        XKey::from_public_key(key)
    };
    key.map_err(|error| anyhow!("invalid curve key: {error}"))
}

/// Reads 32 bytes of key material from a file, such as a hardware random source.
fn entropy(file: &str) -> anyhow::Result<[u8; 32]> {
    use std::io::Read as _;
    let mut random = [0; 32];
    let mut source = std::fs::File::open(file).with_context(|| file.to_owned())?;
    source
        .read_exact(&mut random)
        .with_context(|| format!("{file} has fewer than 32 bytes"))?;
    Ok(random)
}

fn generate(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let random = match args.non_empty("entropy") {
        Some(file) => entropy(file)?,
        None => rand::random(),
    };
    let (seed, public) = match args.require("type")?.to_lowercase().as_str() {
        "x25519" | "curve" | "x" => {
            let key = XKey::new_from_raw(random);
            (key.seed(), key.public_key())
        }
        kind => {
            let kind = match kind {
                "user" | "u" => KeyPairType::User,
                "account" | "a" => KeyPairType::Account,
                "operator" | "o" => KeyPairType::Operator,
                "server" | "n" => KeyPairType::Server,
                "cluster" | "c" => KeyPairType::Cluster,
                _ => bail!("type {kind:?}: expected one of user, account, operator, server, cluster, curve"),
            };
            let key = KeyPair::new_from_raw(kind, random)
                .map_err(|error| anyhow!("cannot generate a key: {error}"))?;
            (key.seed(), key.public_key())
        }
    };
    let seed = seed.map_err(|error| anyhow!("cannot generate a key: {error}"))?;
    match args.non_empty("output") {
        Some(file) => {
            use std::io::Write;
            natterjack_files::private::create_new(file)
                .with_context(|| file.to_owned())?
                .write_all(seed.as_bytes())?;
        }
        None => outln!(session, "{seed}")?,
    }
    if args.is_on("public") || args.given("output") {
        outln!(session, "{public}")?;
    }
    Ok(())
}

fn verify(session: &Session) -> anyhow::Result<()> {
    let given = session.args.require("signature")?;
    // A signature has 86 characters of base64.
    let is_signature =
        given.trim().trim_end_matches('=').len() == 86 && !std::path::Path::new(given).exists();
    let text = if is_signature {
        given.to_owned()
    } else {
        files::read_text(given)?
    };
    let text = text.trim().trim_end_matches('=');
    let signature = URL_SAFE_NO_PAD
        .decode(text)
        .or_else(|_| STANDARD.decode(text))
        .context("the signature is not valid base64")?;
    let key = pair(&seed(session.args.require("key")?)?)?;
    key.verify(&contents(session)?, &signature)
        .map_err(|_| anyhow!("the signature does not match"))?;
    Ok(outln!(session, "Verified OK")?)
}

fn encrypt(session: &Session, decrypt: bool) -> anyhow::Result<()> {
    let args = &session.args;
    let own = curve(&seed(args.require("key")?)?)?;
    let other = curve(&seed(args.require(if decrypt {
        "sender"
    } else {
        "recipient"
    })?)?)?;
    let is_base64 = args.switch("b64") != Some(false);
    let mut data = contents(session)?;
    if decrypt && is_base64 {
        data = STANDARD
            .decode(natterjack_text::decode(&data)?.trim())
            .context("the file is not valid base64")?;
    }
    let result = if decrypt {
        own.open(&data, &other)
    } else {
        own.seal(&data, &other)
    };
    let mut result = result.map_err(|error| anyhow!("{error}"))?;
    if !decrypt && is_base64 {
        result = format!("{}\n", STANDARD.encode(result)).into_bytes();
    }
    match args.non_empty("output") {
        Some(file) => {
            crate::preview::confirm_overwrite(session, file)?;
            files::write(file, result)
        }
        None => Ok(session.out.payload(&result)?),
    }
}
