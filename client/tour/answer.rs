use unibus_client::{Job, JobError, Message, MessageId, Unibus};

pub async fn invoice(bus: Unibus, job: Job) -> Result<(), JobError> {
    let text = format!("{}, billed in attempt {}", str::from_utf8(&job.message.body)?, job.deliveries);
    let id = MessageId::new(format!("invoice-{}", job.position)).keep_first();
    bus.outbox("shop.invoices")?.send(Message::new(text).with_id(id)).await?;
    Ok(())
}
