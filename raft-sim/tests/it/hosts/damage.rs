//! Data that rots while its host runs.

use super::healing::{TWO, assert_counts};
use super::traps::{Count, ONE, SECOND, with_groups};

#[test]
fn running_leader_repairs_the_damage_that_a_healing_finds() {
    with_groups(3, 1, |world, groups| {
        Box::pin(async move {
            let text = "an old command";
            world
                .patient_client()
                .group::<Count>(groups[0])
                .propose(&text.to_owned())
                .await
                .unwrap();
            world.sleep(5 * SECOND).await;
            let leader = world.leader(groups[0]).unwrap().id;
            world.damage(leader, text);
            world.wipe(if leader == ONE { TWO } else { ONE });
            world.until(30 * SECOND, || world.check()).await;
            assert_counts(world, groups, 1).await;
        })
    });
}
