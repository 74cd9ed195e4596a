//! `inspect verify` against the logs that simulated clusters leave behind.

use super::*;

#[test]
fn verify_finds_nothing_in_logs_after_crashes_and_catching_up() {
    let configs = (0..).map(|seed| Config::draw(Randomness::new(seed)));
    let mut caught_up = 0;
    for mut config in configs.filter(|config| config.layout.replication > 1).take(8) {
        config.rates.spare_what_is_durable();
        config.rates.lose_ms = 0;
        let seed = config.seed;
        let mut run = Run::new(config, Randomness::new(seed), &Options::default());
        assert_eq!(run.through_all_phases(), Ok(()), "seed {seed}");
        caught_up += run.marks.get(&Mark::LogServerReturned).unwrap_or(&0);
        for node in run.world.register_state().generations.pop().unwrap().log_servers {
            let (disk, directory) = (run.world.disk(node), tempfile::tempdir().unwrap());
            for file in disk.files() {
                let bytes = disk.peek(file, 0, disk.length(file)).unwrap();
                std::fs::write(directory.path().join(file.name()), bytes).unwrap();
            }
            let findings = logserver::format::inspect::verify(directory.path()).unwrap();
            assert_eq!(findings, [], "seed {seed}, {node}");
        }
    }
    assert!(caught_up > 0, "no log server was absent and returned");
}
