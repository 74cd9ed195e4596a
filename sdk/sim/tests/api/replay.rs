//! The printed command replays a failure. These tests run this binary again, with environment variables.

use std::process::Command;

use millrace_sim::Simulation;

#[test]
#[ignore = "fails on purpose, for the tests below"]
fn loses_an_update() {
    Simulation::new().run(async |sim| {
        let counter = sim.start("counter", async |sim| {
            let (events, store) = (sim.db().stream("events").await?, sim.store());
            for index in store.scan("").len()..20 {
                store.put(index.to_string(), "").await;
                sim.db().append(&events, "").await?;
            }
            Ok(())
        });
        counter.join().await;
        sim.end_faults();
        assert_eq!(sim.db().offsets(&sim.db().stream("events").await?).await?.end.0, 20);
        Ok(())
    });
}

#[test]
fn a_shrunk_failure_replays_and_is_drawn() {
    let found = run(&[]);
    assert!(found.contains("shrunk from"), "{found}");
    let command = found.lines().find_map(|line| line.strip_prefix("replay: ")).unwrap();
    assert!(command.ends_with(" cargo test -- --exact replay::loses_an_update"), "{command}");

    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("run.html");
    let mut variables: Vec<_> =
        command.split(' ').filter_map(|word| word.split_once('=')).collect();
    variables.push(("MILLRACE_SIM_HTML", path.to_str().unwrap()));
    let events = |report: &str| {
        let from_faults = report.split_once("last faults:").unwrap().1;
        from_faults.split_once("to draw the run").unwrap().0.to_owned()
    };
    assert_eq!(events(&run(&variables)), events(&found));
    let page = std::fs::read_to_string(&path).unwrap();
    for part in [">counter<", ">n3<", "e1 begins", "rect class=\"fault\"", "line class=\"failure\""]
    {
        assert!(page.contains(part), "{part}");
    }

    let without_faults = run(&[variables[0], ("MILLRACE_SIM_FAULTS", "none")]);
    assert!(without_faults.contains("1 passed"), "{without_faults}");
}

#[test]
fn an_invalid_variable_is_named_with_its_value() {
    for (name, value, expected) in [
        ("MILLRACE_SIM_SEED", "-1", "MILLRACE_SIM_SEED (\"-1\") must be a number"),
        ("MILLRACE_SIM_SEEDS", "5..5", "MILLRACE_SIM_SEEDS (\"5..5\") must be a range"),
        ("MILLRACE_SIM_FAULTS", "1,x", "MILLRACE_SIM_FAULTS (\"1,x\") must be none, or a list"),
        ("MILLRACE_SIM_FAULTS", "1", "set MILLRACE_SIM_SEED too"),
    ] {
        let output = run(&[(name, value)]);
        assert!(output.contains(expected) && output.contains("1 failed"), "{output}");
    }
}

fn run(variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "--exact", "replay::loses_an_update", "--test-threads", "2"]);
    let output = command.env_clear().envs(variables.iter().copied()).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}
