//! The Debian package: programs, service, configuration, manual and completions where Debian has them.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use super::{Compression, Parts, TEMPLATES, copy, copy_all, write};
use crate::child::{command, output, run};
use crate::report::say;
use crate::workspace::Workspace;

/// Builds the package, or returns `None` if Debian's packaging tool is missing.
pub(super) fn package(workspace: &Workspace, folder: &Path, parts: &Parts) -> Result<Option<String>> {
    if Command::new("dpkg-deb").arg("--version").output().is_err() {
        say("no Debian package: dpkg-deb is not installed");
        return Ok(None);
    }
    let tree = folder.join("tree").join("deb");
    let template = |name: &str| workspace.root.join(TEMPLATES).join(name);
    let in_tree =
        |program: &str, arguments: &[&str]| output(Command::new(program).args(arguments).current_dir(&tree));
    copy(&parts.server, &tree.join("usr/bin/natterjack-server"))?;
    copy(&parts.tool, &tree.join("usr/bin/natterjack"))?;
    std::os::unix::fs::symlink("natterjack-server", tree.join("usr/bin/nats-server"))?;
    copy(
        &template("natterjack.service"),
        &tree.join("usr/lib/systemd/system/natterjack.service"),
    )?;
    copy(&template("nats.conf"), &tree.join("etc/natterjack/nats.conf"))?;
    copy(&parts.licences, &tree.join("usr/share/doc/natterjack/copyright"))?;
    copy(
        &template("lintian-overrides"),
        &tree.join("usr/share/lintian/overrides/natterjack"),
    )?;
    copy_all(&parts.manual, &tree.join("usr/share/man"))?;
    in_tree("gzip", &["-9", "--no-name", "--recursive", "usr/share/man"])?;
    for (shell, place) in [
        ("bash", "usr/share/bash-completion/completions"),
        ("zsh", "usr/share/zsh/vendor-completions"),
        ("fish", "usr/share/fish/vendor_completions.d"),
    ] {
        copy_all(&parts.completions.join(shell), &tree.join(place))?;
    }
    let architecture = match parts.machine.as_str() {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let size = in_tree("du", &["-sk", "--apparent-size"])?;
    let size = size.split_whitespace().next().unwrap_or_default();
    let sums = in_tree("find", &["usr", "-type", "f", "-exec", "md5sum", "{}", "+"])?;
    write(&tree.join("DEBIAN/md5sums"), sums.as_bytes())?;
    let control = std::fs::read_to_string(template("control"))?;
    let control = control
        .replace("{version}", &parts.version)
        .replace("{size}", size)
        .replace("{architecture}", architecture);
    write(&tree.join("DEBIAN/control"), control.as_bytes())?;
    write(&tree.join("DEBIAN/conffiles"), b"/etc/natterjack/nats.conf\n")?;
    for script in ["postinst", "prerm", "postrm"] {
        let target = tree.join("DEBIAN").join(script);
        copy(&template(script), &target)?;
        std::fs::set_permissions(&target, std::fs::Permissions::from_mode(0o755))?;
    }
    let file = format!("natterjack_{}_{architecture}.deb", parts.version);
    let mut build = command(workspace, "dpkg-deb", &["--root-owner-group"]);
    build.args((parts.compression != Compression::On).then_some("-Znone"));
    build.arg("--build").arg(&tree).arg(folder.join(&file));
    ensure!(run(&mut build)?, "dpkg-deb failed");
    Ok(Some(file))
}
