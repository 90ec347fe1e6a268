require "rails"
require "action_controller/railtie"
require "active_support/core_ext/integer/time" # as in a generated environment file
require "webrick"

class Application < Rails::Application
  config.root = __dir__
  config.eager_load = false
  config.secret_key_base = "test"
  config.logger = Logger.new($stderr)
  config.log_level = :warn
  # SETTINGS FROM THE MANUAL
end
Application.initialize!
Application.routes.draw do
  %w[login add show logout].each { |name| get "/#{name}", to: "sessions##{name}" }
end

class SessionsController < ActionController::Base
  def login
    reset_session
    session.update(user: params[:user], count: 0)
    show
  end

  def add
    session[:count] += 1 if session[:user]
    show
  end

  def show
    render json: { user: session[:user], count: session[:count] }.compact
  end

  def logout
    reset_session
    show
  end
end

def serve(port)
  require "rackup" if Rack::RELEASE >= "3"
  server = (defined?(Rackup) ? Rackup : Rack)::Handler::WEBrick
  server.run(Rails.application, Host: "127.0.0.1", Port: port, AccessLog: [])
end
