//! The audit stream holds every principal's keys, so only cluster admins may read or trim it.

use tests::wait_until;

use super::rig::{Files, Login, Rig};

const POLICY: &str = r#"
[principals.root]
cluster_admin = true

[principals.owner]
admin = ["*"]
"#;

#[test]
fn only_cluster_admins_read_or_trim_the_audit_stream() {
    let files = Files::new(POLICY);
    let clients = files.path("clients.pem");
    let options = ["--audit", "--tls-client-ca", &clients, "--retention-seconds", "1"];
    let node = files.try_start(&options).unwrap();
    let rig = Rig { node, files, login: Login::Certificate };
    for command in [
        &["audit", "verify"][..],
        &["audit", "conflicts"],
        &["pull", "__audit"],
        &["audit", "trim", "--all"],
    ] {
        let refused = rig.cli("owner", command, "").with_code(3);
        assert!(refused.stdout.is_empty() && refused.stderr.contains("s3"), "{refused:?}");
        assert!(!rig.cli("root", command, "").with_code(0).stdout.is_empty(), "{command:?}");
    }
    // The node's own retention client may describe the stream.
    wait_until(|| {
        rig.cli("root", &["status"], "").one_json()["retention"]["passes"].as_u64() > Some(0)
    });
}
