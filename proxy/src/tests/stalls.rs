//! When a proxy reports a stall to the leader.

use super::*;

#[test]
fn a_role_that_lives_and_does_nothing_is_reported_to_the_leader() {
    let resolver = endpoint(10, Role::Resolver(0));
    let sequencer = endpoint(1, Role::Sequencer);
    let cases = [("VersionRequest", sequencer), ("Resolve", resolver), ("Push", log_server(1))];
    for (cut, silent) in cases {
        let knobs = Knobs { stall_ms: 400, ..Knobs::small() };
        let mut world = World::serving(plan(1, &[""], 2, 2), knobs, CALM, 3);
        world.run_for(2000);
        assert_eq!(stalls(&world), Vec::<Vec<Endpoint>>::new(), "all is well before {cut}");
        world.cut = vec![(None, Some(silent), cut)];
        world.send(client(0), 0, append(1, "x"));
        world.run_for(390);
        assert_eq!(stalls(&world), Vec::<Vec<Endpoint>>::new(), "{cut} is early");
        world.run_for(300);
        assert_eq!(stalls(&world), [[silent]], "{cut}: once, not at every tick");
    }
}

#[test]
fn a_link_that_passes_no_commits_is_reported_once_the_bytes_of_all_proxies_are_due() {
    // The other proxy's 250 kB may take 2 s.
    for (other_bytes, due_ms) in [(1, 400), (250_000, 2400)] {
        let knobs = Knobs { stall_ms: 400, ..Knobs::default() };
        let mut world = World::serving(plan(2, &[""], 2, 2), knobs, CALM, 3);
        let server = log_server(1);
        world.cut = vec![
            (None, Some(server), "Push"),
            (None, Some(server.with_role(Role::Node)), "CommitProbe"),
        ];
        world.send(client(0), 0, append(1, "x"));
        world.send(client(1), 1, append(1, &"x".repeat(other_bytes)));
        world.run_for(due_ms - 10);
        assert_eq!(stalls(&world), Vec::<Vec<Endpoint>>::new(), "{other_bytes} bytes");
        world.run_for(400);
        assert!(stalls(&world).iter().any(|of| of.contains(&server)), "{other_bytes} bytes");
    }
}

fn stalls(world: &World) -> Vec<Vec<Endpoint>> {
    let told = world.told.iter().filter(|(_, to, _)| *to == world.plan.leader);
    told.filter_map(|(_, _, message)| match message {
        Message::Stalled(stalled) => Some(stalled.waits_for.clone()),
        _ => None,
    })
    .collect()
}
