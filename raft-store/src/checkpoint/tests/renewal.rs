use super::*;

/// Each step copies one read of rows.
const STEP: RenewalStep = RenewalStep { bytes: 1, free_bytes: 0 };

/// Renews the tree, with a checkpoint after each step. `saved` gets the newest one that was acknowledged.
async fn renew_under_load<E: Env>(checkpoints: &Checkpoints<E>, saved: &mut u64) -> Result<(), StoreError> {
    while !checkpoints.run_renewal_step(&mut *checkpoints.hold().await, STEP).await? {
        save_to(checkpoints, *saved + 1, saved).await?;
    }
    checkpoints.remove_unused_trees(&mut *checkpoints.hold().await).await
}

async fn trees<E: Env>(env: &E, dir: &Path) -> Vec<String> {
    let names = env.disk().list(dir).await.expect("listed");
    names.into_iter().filter(|name| name.starts_with(TREE_DIR_PREFIX)).collect()
}

#[tokio::test]
async fn power_fails_at_every_disk_operation_of_a_renewal() {
    let dir = Path::new("/group");
    for left in 0.. {
        let env = SpyEnv::new(left, false);
        let checkpoints = open(&env, dir).await.expect("blank");
        let mut saved = 0;
        save_to(&checkpoints, 1, &mut saved).await.expect("saved");

        env.disk.fail_after(left);
        let is_renewed = renew_under_load(&checkpoints, &mut saved).await.is_ok();
        drop(checkpoints);
        env.disk.crash();

        let found = whole(&open(&env, dir).await.expect("starts")).await;
        assert!((saved..=saved + 1).contains(&found), "{found} after {saved} and {left} operations");
        assert_eq!(trees(&env, dir).await.len(), 1);
        if is_renewed {
            assert!(saved > 1, "no checkpoint came between the steps");
            assert_eq!(trees(&env, dir).await, ["tree-2"]);
            break;
        }
    }
}

#[tokio::test]
async fn a_renewal_that_runs_out_of_space_frees_its_copy_and_checkpoints_go_on() {
    let dir = Path::new("/group");
    for full in ["tree-2", "checkpoint.tmp"] {
        let env = SpyEnv::new(1, false);
        let checkpoints = open(&env, dir).await.expect("blank");
        let mut saved = 0;
        save_to(&checkpoints, 3, &mut saved).await.expect("saved");

        env.disk.set_full(Some(full));
        let refused =
            checkpoints.run_renewal_step(&mut *checkpoints.hold().await, RenewalStep { bytes: 1 << 20, ..STEP }).await;
        assert!(matches!(refused, Err(StoreError::Io { .. })), "{refused:?}");
        assert_eq!(trees(&env, dir).await, ["tree-1"]);

        env.disk.set_full(None);
        renew_under_load(&checkpoints, &mut saved).await.expect("renewed");
        assert_eq!(whole(&checkpoints).await, saved);
    }
}

#[tokio::test]
async fn a_snapshot_from_a_peer_replaces_both_trees_of_a_renewal() {
    let dir = Path::new("/group");
    let env = SpyEnv::new(1, false);
    let checkpoints = open(&env, dir).await.expect("blank");
    save_to(&checkpoints, 1, &mut 0).await.expect("saved");
    assert!(!checkpoints.run_renewal_step(&mut *checkpoints.hold().await, STEP).await.expect("begun"));

    let rows = RowPages::of(env.clone(), OWNER, rows_at(5).into_iter().collect());
    checkpoints.rebuild(&mut *checkpoints.hold().await, marker(5), Some(rows)).await.expect("installed");

    assert_eq!(trees(&env, dir).await, ["tree-3"]);
    let mut saved = 5;
    renew_under_load(&checkpoints, &mut saved).await.expect("renewed");
    assert_eq!(whole(&checkpoints).await, saved);
}

#[tokio::test]
async fn files_that_leaked_before_the_start_make_a_tree_worn() {
    let dir = Path::new("/group");
    let env = SpyEnv::new(1, false);
    save_to(&open(&env, dir).await.expect("blank"), 2, &mut 0).await.expect("saved");
    assert!(!open(&env, dir).await.expect("starts").needs_renewal().await);

    let leaked = env.disk.open(&dir.join("tree-1/leaked"), OpenMode::Create).await.expect("created");
    leaked.set_len(65 << 20).await.expect("grown");
    let checkpoints = open(&env, dir).await.expect("starts");
    assert!(checkpoints.needs_renewal().await);

    renew_under_load(&checkpoints, &mut 2).await.expect("renewed");
    assert!(!checkpoints.needs_renewal().await);
}

#[tokio::test]
async fn large_rows_wear_a_tree_once_twice_its_size_is_written() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let checkpoints = open(&TestEnv::new(1), dir.path()).await.expect("blank");
    let mut overlay = Overlay::default();
    let mut sum = RowSum::default();
    let value = Bytes::from(vec![7; 60_000]);
    for (key, _) in (0..300).map(|key| row(key, 0)) {
        sum.add(&key, &value);
        overlay.set(key, Some(value.clone()));
    }

    for (index, is_worn) in [(1, false), (2, true)] {
        let marker = Marker { sum, ..marker(index) };
        checkpoints.save(&mut *checkpoints.hold().await, marker, &overlay).await.expect("saved");
        assert_eq!(checkpoints.needs_renewal().await, is_worn);
    }
}
