//! Mistakes with Docker, Kubernetes, the static file and health checks.
