//! A folder as a bucket.

use std::fs;

use super::*;

#[tokio::test]
async fn a_folder_is_a_bucket() {
    let server = Server::with_folder();
    check_contract(&server.tier).await;
    check_missing_object_matches_nothing(&server.tier).await;
    assert!(server.tier.list("$G").await.unwrap().folders.is_empty());
    assert!(!server.dir.path().join("cache").exists());
}

#[tokio::test]
async fn an_unmounted_disk_is_unavailable() {
    let server = Server::with_folder();
    let (tier, root) = (&server.tier, server.dir.path().join("bucket"));
    tier.check(false).await.unwrap();
    fs::remove_dir_all(&root).unwrap();
    for has_mount_point in [false, true] {
        if has_mount_point {
            fs::create_dir(&root).unwrap();
        }
        assert_unavailable(tier.put("a/b", "x".into(), Condition::Always).await);
        assert_unavailable(tier.delete("a/b").await);
        assert_unavailable(tier.get("a/b", None).await);
        assert_unavailable(tier.list("a").await);
        assert_eq!(root.exists(), has_mount_point);
    }
    assert_eq!(tier.requests().failures, 8);
}

#[tokio::test]
async fn writers_of_several_servers_lose_no_update() {
    let first = Server::with_folder();
    first.tier.check(false).await.unwrap();
    let leftover = first.dir.path().join("bucket/~tmp/crashed");
    fs::write(&leftover, "x").unwrap();
    first
        .tier
        .put("n", Bytes::new(), Condition::Absent)
        .await
        .unwrap();
    assert!(!leftover.exists());
    let other = || {
        Server::new(
            tempfile::tempdir().unwrap(),
            TierOptions::clone(&first.tier.options()),
        )
    };
    let append = async |server: Server| {
        let mut appended = 0;
        while appended < 10 {
            let (content, version) = server.tier.get("n", None).await.unwrap();
            let longer = [&content[..], b"x"].concat().into();
            match server.tier.put("n", longer, Condition::Matches(version)).await {
                Ok(_) => appended += 1,
                Err(error) => assert_eq!(error, BucketError::Conflict),
            }
        }
    };
    tokio::join!(append(other()), append(other()), append(other()));
    assert_eq!(first.tier.get("n", None).await.unwrap().0.len(), 30);
}

#[tokio::test]
async fn a_tier_follows_reloads() {
    let server = Server::with_folder();
    let tier = Arc::clone(&server.tier);
    server.reload(|options| options.read_only = true);
    assert_refused(tier.check(false).await, "missing or empty");
    server.reload(|options| options.read_only = false);
    tier.check(false).await.unwrap();
    let probed = tier.requests();
    server.reload(|_| {});
    tier.check(false).await.unwrap();
    assert_eq!(tier.requests(), probed);

    server.reload(|options| options.read_only = true);
    tier.check(false).await.unwrap();
    assert_refused(tier.put("a", "x".into(), Condition::Always).await, "read-only");
    assert_refused(tier.delete("a").await, "read-only");
    assert_eq!(tier.requests().puts, probed.puts);

    server.tiers.configure(&[]);
    assert!(server.tiers.get("cold").is_none() && server.tiers.all().is_empty());
    assert_refused(tier.get("a", None).await, "no longer configured");
    server.reload(|_| {});
    assert_eq!(tier.get("a", None).await, Err(BucketError::NotFound));
    server.reload(|options| options.url = TierUrl::File(server.dir.path().join("other")));
    assert_unavailable(tier.get("a", None).await);
    server.reload(|options| options.url = TierUrl::File(server.dir.path().join("bucket")));
    drop(server.tiers);
    assert_unavailable(tier.get("a", None).await);
}

#[tokio::test]
async fn an_open_folder_is_closed_but_for_what_is_not_the_tiers() {
    use std::os::unix::fs::PermissionsExt as _;

    use natterjack_store::disk::is_open_to_all;

    let server = Server::with_folder();
    server.tier.check(false).await.unwrap();
    let key = "$G/S/0123456789abcdef/head";
    server.tier.put(key, "x".into(), Condition::Always).await.unwrap();
    let root = server.dir.path().join("bucket");
    let (object, photos) = (root.join(key), root.join("photos"));
    let own: Vec<_> = object.ancestors().take(4).collect();
    assert!(!own.iter().any(|path| is_open_to_all(path)) && !is_open_to_all(&root));
    fs::create_dir(&photos).unwrap();
    for path in [&*root, &*photos].iter().chain(&own) {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    server.reload(|_| ());
    until("closed objects", || !own.iter().any(|path| is_open_to_all(path))).await;
    assert!(is_open_to_all(&root) && is_open_to_all(&photos));
}
