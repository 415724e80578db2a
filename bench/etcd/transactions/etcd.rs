//! The loads through etcd's API.

use bytes::Bytes;
use catena_etcd::internal::wire::compare::{CompareTarget, TargetUnion};
use catena_etcd::internal::wire::request_op::Request;
use catena_etcd::internal::wire::response_op::Response;
use catena_etcd::internal::wire::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};

use crate::accounts::balance;
use crate::grpc::Connection;
use crate::random::Random;
use crate::{Load, Result, Store};

const TXN: &str = "/etcdserverpb.KV/Txn";

impl Store for Connection {
    async fn open_accounts(&mut self, accounts: &[Bytes]) -> Result<()> {
        let request = TxnRequest {
            success: accounts.iter().map(|account| put(account, 0)).collect(),
            ..TxnRequest::default()
        };
        self.call::<TxnResponse>(TXN, &request).await?;
        Ok(())
    }

    /// Reads both accounts in one call. A failed comparison returns them again, for the retry.
    async fn operate(&mut self, load: Load, pair: [Bytes; 2], _: &mut Random) -> Result<()> {
        if load != Load::Transfer {
            return Err("--etcd has only the loads fill and transfer".into());
        }
        let reads = || pair.iter().map(get).collect();
        let request = TxnRequest {
            success: reads(),
            ..TxnRequest::default()
        };
        let mut read: TxnResponse = self.call(TXN, &request).await?;
        loop {
            let mut request = TxnRequest {
                failure: reads(),
                ..TxnRequest::default()
            };
            for (index, (account, amount)) in pair.iter().zip([-1, 1]).enumerate() {
                let row = match read
                    .responses
                    .get(index)
                    .and_then(|op| op.response.as_ref())
                {
                    Some(Response::ResponseRange(range)) => range.kvs.first(),
                    _ => None,
                };
                let balance = balance(row.map(|row| &row.value))? + amount;
                request.success.push(put(account, balance));
                request.compare.push(Compare {
                    key: account.clone(),
                    target: CompareTarget::Mod.into(),
                    target_union: row.map(|row| TargetUnion::ModRevision(row.mod_revision)),
                    ..Compare::default()
                });
            }
            read = self.call(TXN, &request).await?;
            if read.succeeded {
                return Ok(());
            }
        }
    }
}

fn get(account: &Bytes) -> RequestOp {
    let request = Some(Request::RequestRange(RangeRequest {
        key: account.clone(),
        ..RangeRequest::default()
    }));
    RequestOp { request }
}

fn put(account: &Bytes, balance: i64) -> RequestOp {
    let request = Some(Request::RequestPut(PutRequest {
        key: account.clone(),
        value: balance.to_string().into(),
        ..PutRequest::default()
    }));
    RequestOp { request }
}
