use catena_client::{Client, Error, Value};

/// Moves money between two different accounts. Returns false if `from` has too little.
pub(crate) async fn transfer(
    client: &Client,
    from: &str,
    to: &str,
    amount: i64,
) -> Result<bool, Error> {
    let moved = client.transact(|tx| async move {
        let rows = tx.get_many([from.to_owned(), to.to_owned()]).await?;
        let (source, target) = (balance(rows[0].as_ref()), balance(rows[1].as_ref()));
        if source < amount {
            return Ok(false);
        }
        tx.put(from.to_owned(), (source - amount).to_string());
        tx.put(to.to_owned(), (target + amount).to_string());
        Ok(true)
    });
    moved.await
}

fn balance(row: Option<&Value>) -> i64 {
    let number = row.and_then(|row| str::from_utf8(&row.value).ok()?.parse().ok());
    number.unwrap_or(0)
}
