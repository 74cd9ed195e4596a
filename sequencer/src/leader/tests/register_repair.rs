//! A serving leader finds its register emptied.

use super::*;

fn probe(world: &mut World) {
    let found = RegisterState::decode(&world.register.1).ok();
    for output in world.drive(|leader, cx| leader.handle_register_probe(cx, found, Epoch(1))) {
        world.answer(output).into_iter().for_each(|event| world.run(Some(event)));
    }
}

#[test]
fn the_generation_is_written_back_only_after_the_log_servers_confirm_it() {
    let mut world = World::new(&[("Confirm", Fate::Lose)]);
    world.run(None);
    let published = RegisterState::decode(&core::mem::take(&mut world.register).1).unwrap();
    probe(&mut world);
    assert!(world.register.1.is_empty() && world.leader.is_register_behind());

    let message = Confirmed { number: world.leader.repair.request(), durable: Version(0) }.into();
    let late =
        Event::Message { from: world.peer().endpoint(Role::LogServer), epoch: Epoch(1), message };
    world.fates.push(("Confirm", Fate::Lose));
    probe(&mut world);
    world.run(Some(late));
    assert!(world.register.1.is_empty(), "a confirmation from before the read proves nothing");

    probe(&mut world);
    assert_eq!(
        RegisterState::decode(&world.register.1).unwrap().generations,
        published.generations
    );
    assert_eq!((world.leader.phase(), world.leader.is_register_behind()), ("serving", false));
}

#[test]
fn a_value_that_does_not_decode_is_reported_and_kept() {
    let mut world = World::new(&[]);
    world.run(None);
    world.register.1 = "of a later release".into();
    (0..2).for_each(|_| probe(&mut world));
    assert!(world.leader.is_register_behind());
    assert_eq!(world.register.1, "of a later release");
}

#[test]
fn an_indeterminate_repair_is_written_again() {
    let mut world = World::new(&[]);
    world.run(None);
    world.register = Default::default();
    world.fates.push(("cas", Fate::Unsure));
    for (revision, is_behind) in [(1, true), (2, false), (2, false)] {
        probe(&mut world);
        assert_eq!(
            (world.register.0, world.leader.is_register_behind()),
            (Revision(revision), is_behind)
        );
    }
}

#[test]
fn a_leader_that_loses_its_claim_to_its_own_late_repair_follows_nobody() {
    let mut world = with_rival();
    world.run(None);
    serve_alone(&mut world);
    world.register = (Revision(10), Bytes::new());
    world.fates = vec![("cas", Fate::Unsure), ("cas", Fate::Late)];
    (0..2).for_each(|_| probe(&mut world));
    assert!(world.late_write.is_some());
    for output in world.drive(|leader, cx| leader.recover(cx, "node_silent")) {
        world.answer(output).into_iter().for_each(|event| world.run(Some(event)));
    }
    assert_eq!(world.leader.status().cause, "register_lost");
    assert!(!world.phases().contains(&"following"), "{:?}", world.phases());
}
