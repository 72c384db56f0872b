//! The manual page of the server, made from its `--help`. It is in section 8: `natterjack-server(1)` is the page of the
//! tool's command `natterjack server`.

/// Start of the page.
const HEAD: &str = "\
.TH NATTERJACK-SERVER 8
.SH NAME
natterjack-server, nats-server \\- NATS server with JetStream
.SH DESCRIPTION
Takes the flags, configuration file and signals of nats-server.
.PP
.nf
";

/// End of the page.
const TAIL: &str = "\
.fi
.SH SEE ALSO
.BR natterjack (1)
";

/// The page, with `usage` as it is.
pub(super) fn page(usage: &str) -> String {
    let mut page = HEAD.to_owned();
    for line in usage.trim_end().lines() {
        // `\&` keeps a leading dot or apostrophe from being a request.
        page.push_str("\\&");
        page.push_str(&line.replace('\\', "\\e").replace('-', "\\-").replace('…', "..."));
        page.push('\n');
    }
    page.push_str(TAIL);
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_escaped() {
        assert!(page(".a -b\n\n").contains(".nf\n\\&.a \\-b\n.fi\n"));
    }
}
