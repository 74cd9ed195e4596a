//! How failures are classified and reported.

use std::cell::Cell;
use std::future::pending;
use std::time::Duration;

use millrace_sim::{FailureKind, Simulation};

use crate::without_faults;

#[test]
fn an_error_of_a_process_names_it_and_needs_no_fault() {
    let failure = Simulation::new().seeds(5..9).check(async |sim| {
        sim.db().stream("events").await?;
        sim.start("parser", async |_| Ok("x".parse::<u8>().map(drop)?)).join().await;
        Ok(())
    });
    let failure = failure.unwrap_err();
    assert_eq!((failure.seed(), failure.kind(), failure.fault_count()), (5, FailureKind::Error, 0));
    assert!(
        failure.to_string().starts_with("seed 5: error in \"parser\": invalid digit"),
        "{failure}"
    );
}

#[test]
fn a_panic_in_a_task_has_its_location() {
    let failure = without_faults().check(async |sim| {
        sim.spawn(async { panic!("broken") });
        pending().await
    });
    let failure = failure.unwrap_err();
    assert_eq!((failure.kind(), failure.message()), (FailureKind::Panic, "broken"));
    assert!(failure.to_string().contains(file!()), "{failure}");
}

#[test]
fn a_hang_names_the_processes_that_are_left() {
    let failure = without_faults().time_limit(Duration::from_secs(5)).check(async |sim| {
        sim.start("done", async |_| Ok(()));
        sim.start("stuck", async |_| pending().await).join().await;
        Ok(())
    });
    let failure = failure.unwrap_err();
    assert_eq!(failure.kind(), FailureKind::Hang);
    assert!(failure.message().ends_with("[\"stuck\"]"), "{failure}");
}

#[test]
fn different_data_in_two_runs_is_nondeterminism_even_if_both_pass() {
    for place in ["sends a transaction", "stores key", "panic"] {
        let runs = Cell::new(0);
        let failure = without_faults().check(async move |sim| {
            let value = runs.replace(runs.get() + 1).to_string();
            match place {
                "stores key" => sim.store().put("key", value).await,
                "panic" => assert_ne!(value, "0", "panic"),
                _ => drop(sim.db().append(&sim.db().stream("events").await?, value).await?),
            }
            Ok(())
        });
        let failure = failure.unwrap_err();
        assert_eq!(failure.kind(), FailureKind::Nondeterminism);
        assert!(failure.message().contains(place), "{failure}");
    }
}

#[test]
fn the_database_of_another_process_is_refused() {
    let failure = without_faults().check(async |sim| {
        let db = sim.db().clone();
        sim.start("other", async move |_| Ok(db.stream("events").await.map(drop)?)).join().await;
        Ok(())
    });
    assert!(failure.unwrap_err().message().contains("only in their own process"));
}

#[test]
fn a_panic_in_a_destructor_at_the_end_has_its_seed() {
    struct Strict;
    impl Drop for Strict {
        fn drop(&mut self) {
            panic!("dropped early");
        }
    }
    let failure = without_faults().check(async |sim| {
        for name in ["one", "two"] {
            sim.start(name, async |_| {
                let _strict = Strict;
                pending().await
            });
        }
        sim.sleep(Duration::from_millis(1)).await;
        Ok(())
    });
    let failure = failure.unwrap_err();
    assert_eq!((failure.kind(), failure.message()), (FailureKind::Panic, "dropped early"));
}

#[test]
fn text_stays_text_in_the_report_and_the_page() {
    const TEXT: &str = "</title></svg><script>alert(1)</script>&amp;\u{1b}[2J\u{202e}";
    let failure = without_faults().check(async |sim| {
        let process = sim.start(TEXT, async |sim| {
            sim.log(TEXT);
            sim.store().put(TEXT, TEXT).await;
            Err(TEXT.into())
        });
        process.join().await;
        Ok(())
    });
    let failure = failure.unwrap_err();
    let (report, page) = (failure.to_string(), failure.to_html());
    assert!(!report.contains(['\u{1b}', '\u{202e}']) && !page.contains(['\u{1b}', '\u{202e}']));
    assert!(page.contains("&lt;script&gt;alert(1)&lt;/script&gt;&amp;amp;"));
    assert!(!page.contains("<script") && page.matches("</svg>").count() == 1);
}
