use catena_client::{Client, Error};

/// Sets a user's email address and its index entry. Returns false if the address is taken.
pub(crate) async fn set_email(client: &Client, user: &str, email: &str) -> Result<bool, Error> {
    let changed = client.transact(|tx| async move {
        if let Some(owner) = tx.get(format!("email/{email}")).await? {
            return Ok(owner.value == user);
        }
        if let Some(old) = tx.get(format!("user/{user}")).await? {
            tx.delete([&b"email/"[..], &old.value].concat());
        }
        tx.put(format!("user/{user}"), email.to_owned());
        tx.put(format!("email/{email}"), user.to_owned());
        Ok(true)
    });
    changed.await
}
