//! Service types: endpoint, update status and job status.

use super::{EndpointSpec, PortConfig, ServiceSpec, wire};

wire! {
    /// The version of an object, which an update must pass for optimistic locking.
    Version {
        index "Index": u64,
    }
    Service {
        id "ID": String,
        version "Version": Version,
        created_at "CreatedAt": String,
        updated_at "UpdatedAt": String,
        spec "Spec": ServiceSpec,
        previous_spec "PreviousSpec"?: Option<ServiceSpec>,
        endpoint "Endpoint": Endpoint,
        update_status "UpdateStatus"?: Option<UpdateStatus>,
        service_status "ServiceStatus"?: Option<ServiceStatus>,
        job_status "JobStatus"?: Option<JobStatus>,
        autoscale "Autoscale"?: Option<Autoscale>,
        schedule "Schedule"?: Option<Schedule>,
        last_move "LastMove"?: Option<LastMove>,
    }

    /// The runs of a scheduled job. `LastResult` is `succeeded`, `failed` or `timed_out`. A mesh extension.
    Schedule {
        next_run "NextRun"?: String,
        running_since "RunningSince"?: String,
        skipped_at "SkippedAt"?: String,
        last_result "LastResult"?: String,
        last_end "LastEnd"?: String,
        last_success "LastSuccess"?: String,
    }

    /// The range of an autoscaled service, and its last step. A mesh extension.
    Autoscale {
        min "Min": u64,
        max "Max": u64,
        changed_at "ChangedAt"?: String,
        reason "Reason"?: String,
    }
    /// The last replica that the swarm has begun to move by itself, with its new task. A mesh extension.
    LastMove {
        task_id "TaskID": String,
        from_node_id "FromNodeID": String,
        at "At": String,
    }
    Endpoint {
        spec "Spec": EndpointSpec,
        ports "Ports"?: Vec<PortConfig>,
        virtual_ips "VirtualIPs"?: Vec<VirtualIp>,
    }
    VirtualIp {
        network_id "NetworkID"?: String,
        addr "Addr"?: String,
    }
    UpdateStatus {
        state "State"?: String,
        started_at "StartedAt"?: Option<String>,
        completed_at "CompletedAt"?: Option<String>,
        message "Message"?: String,
    }
    ServiceStatus {
        running_tasks "RunningTasks": u64,
        desired_tasks "DesiredTasks": u64,
        completed_tasks "CompletedTasks": u64,
        expected_tasks "ExpectedTasks"?: Option<u64>,
        condition "Condition"?: Option<super::Condition>,
    }
    JobStatus {
        job_iteration "JobIteration": JobIteration,
        last_execution "LastExecution"?: Option<String>,
    }
    JobIteration {
        index "Index"?: u64,
    }
    /// The response to a create request.
    Created {
        id "ID": String,
        warnings "Warnings"?: Vec<String>,
    }
    /// The response to a service update.
    Updated {
        warnings "Warnings": Option<Vec<String>>,
    }
}
