<?php
// Like most frameworks, fail a request after a warning. That is how PHP reports session errors.
ini_set("display_errors", "0");
ini_set("log_errors", "1");
ob_start();
set_error_handler(fn($level, $message) => throw new ErrorException($message));

session_start();
switch (parse_url($_SERVER["REQUEST_URI"], PHP_URL_PATH)) {
    case "/login":
        session_regenerate_id(true);
        $_SESSION = ["user" => $_GET["user"], "count" => 0];
        break;
    case "/add":
        if (isset($_SESSION["user"])) {
            $_SESSION["count"]++;
        }
        break;
    case "/logout":
        $_SESSION = [];
        session_destroy();
        break;
}
session_write_close();
echo json_encode((object) $_SESSION);
