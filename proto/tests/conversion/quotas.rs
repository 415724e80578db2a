//! Samples of quotas and their use, and the bounds of a table.

use catena_proto::quota::{
    PREFIX_QUOTAS_MAX, Policy, PrefixUse, QUOTA_BYTES_MIN, QuotaChange, QuotaError, QuotaUse,
    Quotas, USER_LIMITS_MAX, UserUse,
};
use catena_proto::wire;

fn of_prefix(no: u64) -> QuotaChange {
    let policies = [
        Policy::Refuse,
        Policy::SoonestExpiry,
        Policy::Lru,
        Policy::LruWithTtl,
    ];
    QuotaChange::Prefix {
        prefix: format!("p{no}/").into(),
        bytes: (no % 4 != 1).then_some(QUOTA_BYTES_MIN + no),
        policy: Some(policies[no as usize % 4]),
    }
}

fn of_user(no: u64) -> QuotaChange {
    QuotaChange::User {
        user: format!("u{no}").parse().expect("a name"),
        requests_per_s: Some(no),
        bytes_per_s: Some(no + 1),
    }
}

pub(super) fn quotas(count: u64) -> Quotas {
    let mut quotas = Quotas::default();
    for change in (0..count % 9).flat_map(|no| [of_prefix(no), of_user(no)]) {
        quotas.apply(&change).expect("a valid change");
    }
    quotas
}

pub(super) fn quota_use(seed: u64) -> QuotaUse {
    QuotaUse {
        prefixes: vec![PrefixUse {
            prefix: "p/".into(),
            bytes: seed,
            is_refusing: true,
            evicted_keys: 1,
        }],
        users: vec![UserUse {
            user: "u".parse().expect("a name"),
            requests_per_s: seed,
            bytes_per_s: 2,
        }],
    }
}

#[test]
fn a_full_table_takes_changes_of_its_entries_and_no_new_entry() {
    for (change, max, error) in [
        (
            of_prefix as fn(u64) -> QuotaChange,
            PREFIX_QUOTAS_MAX,
            QuotaError::TooManyPrefixes,
        ),
        (of_user, USER_LIMITS_MAX, QuotaError::TooManyUsers),
    ] {
        let mut quotas = Quotas::default();
        for change in (0..max as u64).chain([0]).map(change) {
            assert_eq!(quotas.apply(&change), Ok(()));
            let request = wire::ChangeQuotaRequest::from(change.clone());
            assert_eq!(QuotaChange::try_from(&request), Ok(change));
        }
        let full = wire::QuotaTable::from(&quotas);
        assert_eq!(quotas.apply(&change(max as u64)), Err(error));
        assert_eq!(Quotas::try_from(full), Ok(quotas));
    }
}

#[test]
fn a_table_that_no_changes_lead_to_is_rejected() {
    let faults: [fn(&mut wire::QuotaTable); 4] = [
        |table| table.prefixes.reverse(),
        |table| table.prefixes[0].bytes = Some(0),
        |table| table.prefixes[0].policy = 9,
        |table| table.users[0].requests_per_s = Some(0),
    ];
    for fault in faults {
        let mut table = wire::QuotaTable::from(&quotas(3));
        fault(&mut table);
        assert!(Quotas::try_from(table).is_err());
    }
}
