//! The Docker API requests that change state. They have no timeout, because their duration depends
//! on user settings such as a container's stop grace period.

use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use net::percent_encoded;
use serde_json::{Value, json};

use super::{DockerClient, container_api_path, image_api_path};
use crate::{
    RestartPolicy,
    error::DaemonError,
    response::Response,
    transport::RequestBody,
    types::{ExecCommand, IdResponse},
};

/// Maximum size of a response body, in bytes. It is large because the response to creating a volume
/// echoes the volume's labels.
const MUTATION_RESPONSE_BYTES_MAX: usize = 8 << 20;

impl DockerClient {
    /// Creates a container, and returns its ID. If `name` is empty, Docker generates one.
    pub async fn create_container(
        &self,
        name: &str,
        settings: Value,
    ) -> Result<String, DaemonError> {
        let path = format!("/containers/create?name={}", percent_encoded(name));
        let response = self.post(&path, RequestBody::Json(settings)).await?;
        Ok(serde_json::from_slice::<IdResponse>(&response)?.id)
    }

    /// Connects a container to an additional network.
    pub async fn connect_to_network(
        &self,
        id: &str,
        network: &str,
        endpoint: &Value,
    ) -> Result<(), DaemonError> {
        let path = format!("/networks/{}/connect", percent_encoded(network));
        let connection = json!({ "Container": id, "EndpointConfig": endpoint });
        self.post(&path, RequestBody::Json(connection))
            .await
            .map(drop)
    }

    /// Starts a container. Does nothing if it is already running.
    pub async fn start_container(&self, id: &str) -> Result<(), DaemonError> {
        self.request_start_or_stop(id, "/start").await
    }

    /// Stops a container with its own stop signal and grace period. Does nothing if it has already
    /// exited.
    pub async fn stop_container(&self, id: &str) -> Result<(), DaemonError> {
        self.request_start_or_stop(id, "/stop").await
    }

    /// Like [`DockerClient::stop_container`], with another grace period.
    pub async fn stop_container_within(
        &self,
        id: &str,
        grace: Duration,
    ) -> Result<(), DaemonError> {
        let action = format!("/stop?t={}", grace.as_secs());
        self.request_start_or_stop(id, &action).await
    }

    /// Gives a container another name, also in the DNS of its networks.
    pub async fn rename_container(&self, id: &str, name: &str) -> Result<(), DaemonError> {
        let path = container_api_path(id, &format!("/rename?name={}", percent_encoded(name)));
        self.post(&path, RequestBody::None).await.map(drop)
    }

    /// Changes the restart policy of a container, running or not.
    pub async fn set_restart_policy(
        &self,
        id: &str,
        policy: &RestartPolicy,
    ) -> Result<(), DaemonError> {
        let update = RequestBody::Json(json!({ "RestartPolicy": policy }));
        self.post(&container_api_path(id, "/update"), update)
            .await
            .map(drop)
    }

    /// Removes a container if it exists, running or not. Its volumes stay.
    pub async fn remove_container(&self, id: &str) -> Result<(), DaemonError> {
        self.delete_if_exists(&container_api_path(id, "?force=1"))
            .await
    }

    /// Like [`DockerClient::remove_container`], but also removes the container's anonymous volumes.
    /// Named volumes stay.
    pub async fn remove_with_anonymous_volumes(&self, id: &str) -> Result<(), DaemonError> {
        self.delete_if_exists(&container_api_path(id, "?force=1&v=1"))
            .await
    }

    /// Runs a command in a container, and waits for it to exit. Its output and exit code are
    /// discarded.
    pub async fn exec_in_container(&self, id: &str, exec: &ExecCommand) -> Result<(), DaemonError> {
        let response = self
            .post(
                &container_api_path(id, "/exec"),
                RequestBody::Json(exec.to_request_body()),
            )
            .await?;
        let created: IdResponse = serde_json::from_slice(&response)?;
        let path = format!("/exec/{}/start", percent_encoded(&created.id));
        let attached = RequestBody::Json(json!({ "Detach": false }));
        let mut output = self
            .send_without_timeout(Method::POST, &path, attached)
            .await?;
        while output.next_chunk().await?.is_some() {}
        Ok(())
    }

    /// Makes an image of a container's files, with one more label. The container is not paused.
    pub async fn commit_container(
        &self,
        id: &str,
        repository: &str,
        tag: &str,
        (label, value): (&str, &str),
    ) -> Result<(), DaemonError> {
        let [id, repository, tag] = [id, repository, tag].map(percent_encoded);
        let path = format!("/commit?container={id}&pause=false&repo={repository}&tag={tag}");
        let settings = json!({ "Labels": { label: value } });
        self.post(&path, RequestBody::Json(settings))
            .await
            .map(drop)
    }

    /// Imports a tar archive as an image, applying one Dockerfile instruction.
    pub async fn import_image(
        &self,
        name: &str,
        instruction: &str,
        archive: Vec<u8>,
    ) -> Result<(), DaemonError> {
        let [name, instruction] = [name, instruction].map(percent_encoded);
        let path = format!("/images/create?fromSrc=-&repo={name}&changes={instruction}");
        let progress = self.post(&path, RequestBody::Tar(archive)).await?;
        // The HTTP status is sent with the first progress line, so a later failure only shows up in
        // the body.
        for line in progress.split(|byte| *byte == b'\n') {
            let line: Value = serde_json::from_slice(line).unwrap_or_default();
            if let Some(message) = line["errorDetail"]["message"].as_str() {
                return Err(DaemonError::Import(message.to_owned()));
            }
        }
        Ok(())
    }

    /// Adds a tag to an image.
    pub async fn tag_image(
        &self,
        image: &str,
        repository: &str,
        tag: &str,
    ) -> Result<(), DaemonError> {
        let [repository, tag] = [repository, tag].map(percent_encoded);
        let path = image_api_path(image, &format!("/tag?repo={repository}&tag={tag}"));
        self.post(&path, RequestBody::None).await.map(drop)
    }

    /// Untags an image if it exists. Its layers stay while a container uses them.
    pub async fn remove_image(&self, name: &str) -> Result<(), DaemonError> {
        self.delete_if_exists(&image_api_path(name, "?force=1"))
            .await
    }

    /// Removes an image if it exists. Fails if a container or another image uses it.
    pub async fn remove_unused_image(&self, id: &str) -> Result<(), DaemonError> {
        self.delete_if_exists(&image_api_path(id, "")).await
    }

    /// Creates an empty volume, unless it exists.
    pub async fn create_volume(
        &self,
        name: &str,
        labels: &[(&str, &str)],
    ) -> Result<(), DaemonError> {
        let labels = Value::from_iter(labels.iter().copied());
        let settings = json!({ "Name": name, "Driver": "local", "Labels": labels });
        self.post("/volumes/create", RequestBody::Json(settings))
            .await
            .map(drop)
    }

    /// Removes a volume if it exists. Fails if a container uses it.
    pub async fn remove_volume(&self, name: &str) -> Result<(), DaemonError> {
        self.delete_if_exists(&format!("/volumes/{}", percent_encoded(name)))
            .await
    }

    /// Removes a network if it exists. Fails if a running container is connected to it.
    pub async fn remove_network(&self, name: &str) -> Result<(), DaemonError> {
        self.delete_if_exists(&format!("/networks/{}", percent_encoded(name)))
            .await
    }

    async fn request_start_or_stop(&self, id: &str, action: &str) -> Result<(), DaemonError> {
        match self
            .post(&container_api_path(id, action), RequestBody::None)
            .await
        {
            Err(DaemonError::Status { status, .. }) if status == StatusCode::NOT_MODIFIED => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    async fn post(&self, path: &str, content: RequestBody) -> Result<Bytes, DaemonError> {
        let response = self
            .send_without_timeout(Method::POST, path, content)
            .await?;
        response.read_body(MUTATION_RESPONSE_BYTES_MAX).await
    }

    async fn delete_if_exists(&self, path: &str) -> Result<(), DaemonError> {
        match self
            .send_without_timeout(Method::DELETE, path, RequestBody::None)
            .await
        {
            Err(DaemonError::NotFound { .. }) => Ok(()),
            response => response?
                .read_body(MUTATION_RESPONSE_BYTES_MAX)
                .await
                .map(drop),
        }
    }

    async fn send_without_timeout(
        &self,
        method: Method,
        path: &str,
        content: RequestBody,
    ) -> Result<Response, DaemonError> {
        let path = format!("{}{path}", self.version_prefix);
        self.transport
            .send(method, &path, content, Duration::MAX)
            .await
    }
}
