//! Generates the configuration reference page from the tables.

use std::fmt::Write as _;

use super::tls::ocsp;
use super::{
    Key, Reload, Section, access, cluster, gateways, jetstream, leafnodes, links, logins, mqtt, operator,
    policies, presentation, server, tiers, tls, websocket,
};

const HEAD: &str = "\
# Configuration

`natterjack-server -c FILE` reads the configuration files of nats-server; `-t` only checks one. Flags override the file.
`SIGHUP` reloads it, and the column *reload* says which changes apply then. If any change needs a restart, the whole reload
is refused, and the log names the option. So is one that [would remove a protection](security-reference.md#missing-values).

| write | for |
| --- | --- |
| `key: value`, `key = value`, `key value` | an option; `;` or a new line ends it |
| `{ … }`, `[ … ]` | a block, a list |
| `#`, `//` | a comment |
| `10K`, `10KB` | 10,000 and 10,240; likewise `M`, `G` and `T` |
| `\"90s\"`, `\"1h30m\"` | a duration |
| `\"1.5GB\"`, `\"7d\"` | in the keys that nats-server lacks: a size in powers of 1,024, also with `G`; a duration with days, weeks or years |
| `$NAME` | another value of the file, or an environment variable; [an empty one is refused](security-reference.md#missing-values) |
| `include ./users.conf` | the content of another file, named relative to this one; also within a block |

Files are UTF-8, or UTF-16 with a byte-order mark. This page is generated from the parser's tables.
";

/// Every key has an example for the tests. Readers need none that is a placeholder or a bare switch, or for a key that
/// has no effect or has a table of its own.
fn has_useful_example<T>(key: &Key<T>) -> bool {
    let is_placeholder = ["\"\"", "true"].contains(&key.example) || key.example.contains('…');
    let has_table = key.about.contains("see below") || key.about.contains("](#");
    !is_placeholder && !has_table && !key.about.starts_with("No effect")
}

/// One row for each key that is supported.
fn write_section<T>(page: &mut String, section: &Section<T>) -> std::fmt::Result {
    write!(page, "\n## {}\n\n", section.title)?;
    if !section.place.is_empty() {
        write!(page, "`{}`", section.place)?;
        page.push_str(if section.about.is_empty() { "\n\n" } else { "\\\n" });
    }
    if !section.about.is_empty() {
        write!(page, "{}\n\n", section.about)?;
    }
    page.push_str("| key | default | reload | meaning |\n| --- | --- | --- | --- |\n");
    for key in section.keys {
        let reload = match key.reload {
            Reload::Live | Reload::Logged(_) => "yes",
            Reload::Restart(..) => "restart",
            Reload::Custom(when) => when,
            Reload::Unsupported => continue,
        };
        let names: Vec<String> = key.names.iter().map(|name| format!("`{name}`")).collect();
        let (default, example) = match key.default {
            "" if has_useful_example(key) => (String::new(), format!(" Example: `{}`.", key.example)),
            "" => (String::new(), String::new()),
            default => (format!("`{default}`"), String::new()),
        };
        let (names, about) = (names.join(", "), key.about);
        writeln!(page, "| {names} | {default} | {reload} | {about}{example} |")?;
    }
    Ok(())
}

/// Writes a row for each unsupported key of the section.
fn write_unsupported<T>(page: &mut String, section: &Section<T>) -> std::fmt::Result {
    let unsupported = section
        .keys
        .iter()
        .filter(|key| matches!(key.reload, Reload::Unsupported));
    for key in unsupported {
        let names: Vec<String> = key.names.iter().map(|name| format!("`{name}`")).collect();
        writeln!(
            page,
            "| {} | {} in `{}` |",
            key.about.trim_end_matches('.'),
            names.join(", "),
            section.title
        )?;
    }
    Ok(())
}

fn write_page(page: &mut String) -> std::fmt::Result {
    page.push_str(HEAD);
    server::SECTIONS
        .iter()
        .try_for_each(|section| write_section(page, section))?;
    write_section(page, &presentation::TOP)?;
    write_section(page, &presentation::SYSLOG)?;
    write_section(page, &presentation::REPORTS)?;
    write_section(page, &tls::TOP)?;
    write_section(page, &tls::BLOCK)?;
    write_section(page, &ocsp::PEER)?;
    write_section(page, &ocsp::STAPLING)?;
    write_section(page, &ocsp::CACHE)?;
    write_section(page, &access::AUTHORIZATION)?;
    write_section(page, &access::USER)?;
    write_section(page, &access::limits::BLOCK)?;
    write_section(page, &logins::CALLOUT)?;
    write_section(page, &access::oidc::PROVIDER)?;
    write_section(page, &access::oidc::RULE)?;
    write_section(page, &logins::PROXIES)?;
    write_section(page, &access::PERMISSIONS)?;
    write_section(page, &access::RESPONSES)?;
    write_section(page, &access::ACCOUNT)?;
    write_section(page, &links::EXPORT)?;
    write_section(page, &links::IMPORT)?;
    write_section(page, &access::ACCOUNT_LIMITS)?;
    write_section(page, &access::ACCOUNT_JETSTREAM)?;
    write_section(page, &access::TOP)?;
    write_section(page, &operator::TOP)?;
    write_section(page, &websocket::BLOCK)?;
    write_section(page, &websocket::LOGIN)?;
    write_section(page, &jetstream::BLOCK)?;
    write_section(page, &jetstream::LIMITS)?;
    write_section(page, &jetstream::BATCH)?;
    write_section(page, &tiers::JETSTREAM)?;
    write_section(page, &tiers::TIER)?;
    write_section(page, &tiers::POLICY)?;
    write_section(page, &super::store::TOP)?;
    write_section(page, &policies::TOP)?;
    write_section(page, &policies::POLICY)?;
    write_section(page, &mqtt::BLOCK)?;
    write_section(page, &cluster::BLOCK)?;
    write_section(page, &gateways::BLOCK)?;
    write_section(page, &gateways::REMOTE)?;
    write_section(page, &leafnodes::BLOCK)?;
    write_section(page, &leafnodes::REMOTE)?;
    page.push_str(
        "\n## Not supported\n\nThe server refuses to start with these, because ignoring them would not be safe.\n\n\
         | feature | keys |\n| --- | --- |\n",
    );
    write_unsupported(page, &tls::BLOCK)?;
    write_unsupported(page, &access::AUTHORIZATION)?;
    write_unsupported(page, &access::USER)?;
    write_unsupported(page, &access::ACCOUNT)?;
    write_unsupported(page, &jetstream::BLOCK)?;
    write_unsupported(page, &leafnodes::REMOTE)
}

/// The reference of all keys, in Markdown.
///
/// ```
/// let page = natterjack_config::reference();
/// assert!(page.contains("| `port` | `4222` | restart |"));
/// ```
#[must_use]
pub fn reference() -> String {
    let mut page = String::new();
    // Writing to a `String` cannot fail.
    let _infallible = write_page(&mut page);
    page
}
