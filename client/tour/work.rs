use unibus_client::{Error, Job, JobError, Unibus};

pub async fn bill_orders(bus: &Unibus) -> Result<(), Error> {
    bus.worker("shop.orders", "billing").parallel(4).until_empty().run(bill).await?;
    Ok(())
}

async fn bill(job: Job) -> Result<(), JobError> {
    println!("billing {}", str::from_utf8(&job.message.body)?);
    Ok(())
}
