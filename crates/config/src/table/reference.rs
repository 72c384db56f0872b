//! Generates the configuration reference page from the tables.

use std::fmt::Write as _;

use super::{
    Reload, Section, access, cluster, gateways, jetstream, leafnodes, links, logins, mqtt, ocsp, operator,
    presentation, server, tls, websocket,
};

const HEAD: &str = "\
# Configuration

`natterjack-server -c FILE` reads the configuration files of nats-server; `-t` only checks one. Flags win over the file.
`SIGHUP` reads it again: the column *reload* says which changes count at once. A file with a change that needs a restart
is refused as a whole, and the log names the option.

| write | for |
| --- | --- |
| `key: value`, `key = value`, `key value` | an option; `;` or a new line ends it |
| `{ … }`, `[ … ]` | a block, a list |
| `#`, `//` | a comment |
| `10K`, `10KB` | 10,000 and 10,240; likewise `M`, `G` and `T` |
| `\"90s\"`, `\"1h30m\"` | a duration |
| `$NAME` | another value of the file, or an environment variable |
| `include ./users.conf` | the content of another file, named relative to this one; also within a block |

Files are UTF-8, or UTF-16 with a byte-order mark. This page is written from the tables that the server reads files by.
";

/// One row for each key that is supported.
fn put<T>(page: &mut String, section: &Section<T>) -> std::fmt::Result {
    write!(page, "\n## {}\n\n", section.title)?;
    if !section.place.is_empty() {
        write!(page, "`{}`", section.place)?;
        page.push_str(if section.about.is_empty() { "\n\n" } else { "\\\n" });
    }
    if !section.about.is_empty() {
        write!(page, "{}\n\n", section.about)?;
    }
    page.push_str("| key | default | reload | |\n| --- | --- | --- | --- |\n");
    for key in section.keys {
        let reload = match key.reload {
            Reload::Live | Reload::Told(_) => "yes",
            Reload::Restart(..) => "restart",
            Reload::Ruled(when) => when,
            Reload::Later => continue,
        };
        let names: Vec<String> = key.names.iter().map(|name| format!("`{name}`")).collect();
        let (default, example) = match key.default {
            "" => (String::new(), format!(" Such as `{}`.", key.example)),
            default => (format!("`{default}`"), String::new()),
        };
        let (names, about) = (names.join(", "), key.about);
        writeln!(page, "| {names} | {default} | {reload} | {about}{example} |")?;
    }
    Ok(())
}

/// Writes a row for each unsupported key of the section.
fn put_later<T>(page: &mut String, section: &Section<T>) -> std::fmt::Result {
    let later = section
        .keys
        .iter()
        .filter(|key| matches!(key.reload, Reload::Later));
    for key in later {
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
        .try_for_each(|section| put(page, section))?;
    put(page, &presentation::TOP)?;
    put(page, &presentation::SYSLOG)?;
    put(page, &presentation::REPORTS)?;
    put(page, &tls::TOP)?;
    put(page, &tls::BLOCK)?;
    put(page, &ocsp::PEER)?;
    put(page, &ocsp::STAPLING)?;
    put(page, &ocsp::CACHE)?;
    put(page, &access::AUTHORIZATION)?;
    put(page, &access::USER)?;
    put(page, &logins::CALLOUT)?;
    put(page, &logins::PROXIES)?;
    put(page, &access::PERMISSIONS)?;
    put(page, &access::RESPONSES)?;
    put(page, &access::ACCOUNT)?;
    put(page, &links::EXPORT)?;
    put(page, &links::IMPORT)?;
    put(page, &access::ACCOUNT_LIMITS)?;
    put(page, &access::ACCOUNT_JETSTREAM)?;
    put(page, &operator::TOP)?;
    put(page, &websocket::BLOCK)?;
    put(page, &websocket::LOGIN)?;
    put(page, &jetstream::BLOCK)?;
    put(page, &jetstream::LIMITS)?;
    put(page, &jetstream::BATCH)?;
    put(page, &mqtt::BLOCK)?;
    put(page, &cluster::BLOCK)?;
    put(page, &gateways::BLOCK)?;
    put(page, &gateways::REMOTE)?;
    put(page, &leafnodes::BLOCK)?;
    put(page, &leafnodes::REMOTE)?;
    page.push_str(
        "\n## Not supported yet\n\nA server does not start with these, because leaving them out would not be safe.\n\n\
         | feature | keys |\n| --- | --- |\n",
    );
    put_later(page, &tls::BLOCK)?;
    put_later(page, &access::AUTHORIZATION)?;
    put_later(page, &access::USER)?;
    put_later(page, &access::ACCOUNT)?;
    put_later(page, &jetstream::BLOCK)?;
    put_later(page, &leafnodes::REMOTE)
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
    let _fits = write_page(&mut page);
    page
}
