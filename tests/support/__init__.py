"""What tests in several directories share: pytest plugins, real servers, certificates, seeds and waits."""
