//! Chooses the next leader of a group, and transfers the leadership.

use std::collections::BTreeSet;

use natterjack_jsapi::stream::Placement;
use natterjack_jsapi::{ApiError, errors};
use natterjack_raft::Member;
use natterjack_raft::member::ServerId;

use crate::Peer;
use crate::runtime::AsyncRuntime;

/// Transfers the leadership of `member`, which runs on server `me`, to one of `peers` that matches `placement`.
///
/// # Errors
/// 10005 with nats-server's texts.
pub async fn transfer<Rt: AsyncRuntime>(
    member: &Member<Rt>,
    me: ServerId,
    peers: &[Peer],
    placement: Option<&Placement>,
) -> Result<(), ApiError> {
    let voters = member.status().members.all();
    if voters.len() < 2 {
        return Ok(());
    }
    for candidate in successors(peers, me, &voters, placement)? {
        if member.transfer_leadership(candidate).await.is_ok() {
            return Ok(());
        }
    }
    Err(errors::cluster_no_peers("no replacement peer connected"))
}

/// The servers that may succeed `me` as the leader, in the order to try them.
pub fn successors(
    peers: &[Peer],
    me: ServerId,
    voters: &BTreeSet<ServerId>,
    placement: Option<&Placement>,
) -> Result<Vec<ServerId>, ApiError> {
    let refuse = |text: String| Err(errors::cluster_no_peers(text));
    // Round robin, so that repeated step-downs reach every server.
    let (before, after) = peers.split_at(peers.partition_point(|peer| peer.id < me));
    let online = after
        .iter()
        .chain(before)
        .filter(|peer| peer.id != me && peer.is_online && !peer.should_not_lead && voters.contains(&peer.id));
    let Some(placement) = placement else {
        return Ok(online.map(|peer| peer.id).collect());
    };
    let preferred = &placement.preferred;
    if !preferred.is_empty() {
        let Some(peer) = peers
            .iter()
            .find(|peer| peer.name == *preferred && (peer.id == me || voters.contains(&peer.id)))
        else {
            return refuse(format!("preferred server {preferred:?} not known"));
        };
        if peer.id == me {
            return refuse(format!("preferred server {preferred:?} is already leader"));
        }
    }
    let has = |peer: &Peer, tag: &String| peer.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
    let fits = |peer: &&Peer| {
        (preferred.is_empty() || peer.name == *preferred)
            && (placement.cluster.is_empty() || peer.cluster == placement.cluster)
            && placement.tags.iter().all(|tag| has(peer, tag))
    };
    let fit: Vec<ServerId> = online.filter(fits).map(|peer| peer.id).collect();
    if fit.is_empty() {
        return refuse("no replacement peer connected".to_owned());
    }
    Ok(fit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_requested_server_leads_next() {
        let peer = |id, name: &str| Peer {
            id,
            name: name.into(),
            cluster: "C1".into(),
            is_online: id != 4,
            ..Peer::default()
        };
        let peers = [peer(1, "n1"), peer(2, "n2"), peer(3, "n3"), peer(4, "n4")];
        let voters = [1, 2, 3, 4].into();
        let preferred = |name: &str| Placement {
            preferred: name.into(),
            ..Placement::default()
        };
        let next = |placement: Option<Placement>| successors(&peers, 1, &voters, placement.as_ref());
        let text = |name| next(Some(preferred(name))).unwrap_err().description.into_owned();
        assert_eq!(next(None).unwrap(), [2, 3]);
        assert_eq!(successors(&peers, 2, &voters, None).unwrap(), [3, 1]);
        assert_eq!(next(Some(preferred("n3"))).unwrap(), [3]);
        assert_eq!(text("n1"), r#"preferred server "n1" is already leader"#);
        assert_eq!(text("x"), r#"preferred server "x" not known"#);
        assert_eq!(text("n4"), "no replacement peer connected");
        let outside = successors(&peers, 1, &[1, 2].into(), Some(&preferred("n3"))).unwrap_err();
        assert_eq!(outside.description, r#"preferred server "n3" not known"#);
    }
}
