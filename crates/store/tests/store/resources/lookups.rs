//! Questions about a subject in the middle of a stream are answered from indexes: with every sealed message damaged the
//! counts are right all the same, and nobody has noticed the damage.

use natterjack_store::Seq;
use natterjack_subject::{Filter, FilterSet};

use super::filled::{MESSAGES, create, damage_sealed, live, open, subject};

#[test]
fn pending_counts_read_no_messages() {
    let folder = create();
    damage_sealed(folder.path());
    let (store, _group, mut log) = open(folder.path());
    for texts in [
        &["orders.3.43"][..],
        &["orders.2.>"],
        &["*.*.7", "orders.1.*"],
        &["orders.9.>"],
    ] {
        let filters = texts.iter().map(|t| Filter::parse(t.as_bytes()).unwrap());
        let set = FilterSet::new(filters.collect());
        for from in [1, 777, MESSAGES / 3, MESSAGES / 2, MESSAGES - 3000] {
            let expected = live().filter(|seq| *seq >= from);
            let expected = expected
                .filter(|seq| set.matches(subject(*seq).as_bytes()))
                .count();
            let pending = log.num_pending(&set, Seq(from), false).count;
            assert_eq!(pending, expected as u64, "{texts:?} from {from}");
        }
    }
    assert_eq!(log.state().lost_msgs, 0, "no damaged message was read");
    store.shutdown();
}
