//! A backup has every stream or fails.

use super::rig::{Login, Rig};

#[test]
fn a_backup_needs_cluster_admin() {
    let policy = "[principals.root]\ncluster_admin = true\n[principals.shop]\nadmin = [\"shop\"]\n";
    let rig = Rig::start(Login::Certificate, policy, &[]);
    for stream in ["shop", "payroll"] {
        let _ = rig.cli("root", &["stream", "create", stream], "").with_code(0);
        let _ = rig.cli("root", &["append", stream, "record"], "").with_code(0);
    }
    let command = ["backup", &rig.files.path("backups")];
    assert!(rig.cli("shop", &command, "").with_code(3).stderr.contains("permission_denied"));
    let backup = rig.cli("root", &command, "").with_code(0).one_json();
    assert_eq!(backup["backup"], 1);
    assert!(backup["records"].as_u64().unwrap() >= 2);
}
