//! The gRPC service `Standby`: changes of the cluster's mode.

use std::sync::Arc;

use catena_proto::errors::Refusal;
use catena_proto::standby::StandbyConfig;
use catena_proto::wire;
use tonic::{Request, Response, Status};

use crate::runtime::audit::{Operator, operator_command, propose_or_simulate};
use crate::runtime::context::MasterContext;
use crate::state::Change;

/// The gRPC service `Standby` of a master.
pub(crate) struct StandbyService(pub(crate) Arc<MasterContext>);

#[tonic::async_trait]
impl wire::standby_server::Standby for StandbyService {
    async fn set_standby(
        &self,
        request: Request<wire::SetStandbyRequest>,
    ) -> Result<Response<wire::SetStandbyResponse>, Status> {
        let (context, operator) = (&self.0, Operator::of(&request));
        let request = request.into_inner();
        context.check_cluster_bytes(&request.cluster_id)?;
        let wanted = StandbyConfig::try_from(request.standby.unwrap_or_default());
        let change = Change::SetStandby(wanted.map_err(Refusal::from)?);
        context.check_leading()?;
        let command = operator_command("", change)?;
        // A master of the previous release could not read the command, even to refuse it.
        propose_or_simulate(context, &operator, command.clone(), true).await?;
        let state = propose_or_simulate(context, &operator, command, false).await?;
        Ok(Response::new(wire::SetStandbyResponse {
            standby: state.config().map(|config| config.standby.into()),
        }))
    }
}
